// The login dialog. It opens over the page, so that an expired token does not cost the user an edit.

import { explain, isOutage, send, token } from "./api.js";
import { cluster } from "./cluster.js";
import { openDialog } from "./dialog.js";
import { byId, h, update } from "./dom.js";
import { notice } from "./widgets.js";

/** Set in the tab's session storage if the node has not confirmed the last logout. */
const UNCONFIRMED = "quorate-logout-unconfirmed";

/** How long a logout waits for the node. */
const LOGOUT_MS = 5000;

/** @type {Promise<void> | null} */
let pending = null;

/** Whether the page has been emptied, and is about to be replaced. */
export let isLeaving = false;

/**
 * Resolves once the user has logged in. Concurrent callers share the dialog.
 * @returns {Promise<void>}
 */
export function logIn() {
  if (isLeaving) return new Promise(() => {});
  pending ??= (async () => {
    const reason = token.get() ? "Your session has expired." : "This cluster requires authentication.";
    // Browsers do not let a page ignore Escape, so the dialog is reopened.
    while (!(await ask(reason)));
    pending = null;
  })();
  return pending;
}

/** Ends the token on every node, and forgets everything that was read with it. */
export async function logOut() {
  const ended = send("/ui/api/logout", "{}", AbortSignal.timeout(LOGOUT_MS));
  token.set(null);
  emptyPage();
  await ended.catch((error) => {
    if (isOutage(error)) sessionStorage.setItem(UNCONFIRMED, "true");
  });
  startAgain();
}

/** Takes one user's data off the screen, and keeps the page from asking whether to stay. */
function emptyPage() {
  isLeaving = true;
  for (const dialog of document.querySelectorAll("dialog")) dialog.remove();
  byId("page").replaceChildren();
  byId("account").replaceChildren();
  document.title = "quorate";
}

/** Loads the console again, which drops all edits and pending requests. The old address may name a key. */
export function startAgain() {
  emptyPage();
  location.replace(location.pathname);
}

/**
 * @param {string} reason
 * @returns {Promise<boolean>} Whether the user logged in.
 */
function ask(reason) {
  const name = h("input", { autocomplete: "username", autocapitalize: "none", required: true });
  const password = h("input", { type: "password", autocomplete: "current-password" });
  const problem = h("div", { role: "alert" });
  const local = /^(localhost|127\.[\d.]+|\[::1\])$/.test(location.hostname);
  const exposed = location.protocol === "http:" && !local;
  const form = h(
    "form",
    {},
    h("p", {}, reason),
    sessionStorage.getItem(UNCONFIRMED) &&
      notice("warn", "The cluster did not confirm the logout, so that session ends only when it expires."),
    exposed && notice("warn", "This connection has no TLS. The password is sent unencrypted."),
    h("label", {}, "User", name),
    h("label", {}, "Password", password),
    problem,
    h("button", { class: "primary" }, "Log in"),
  );
  const dialog = openDialog("Log in to quorate", form);
  dialog.className = "login";
  form.onsubmit = async (event) => {
    event.preventDefault();
    update(problem);
    try {
      token.set(await authenticate(name.value, password.value));
      sessionStorage.removeItem(UNCONFIRMED);
      // Another user must not see what the page has read, or complete the requests that wait for this login.
      if (cluster.status?.user && cluster.status.user !== name.value) startAgain();
      else dialog.close("done");
    } catch (error) {
      const hint = isOutage(error) && " A login needs a running node and a quorum.";
      update(problem, notice("bad", explain(error), hint));
      password.select();
    }
  };
  return new Promise((resolve) =>
    dialog.addEventListener("close", () => resolve(dialog.returnValue === "done")),
  );
}

/**
 * @param {string} name
 * @param {string} password
 * @returns {Promise<string | null>} The token, or null if authentication has been disabled meanwhile.
 */
async function authenticate(name, password) {
  try {
    const request = JSON.stringify({ name, password });
    // A logout ends only the tokens that were requested with this header.
    const headers = { "grpc-metadata-quorate-console": "true" };
    const response = await send("/v3/auth/authenticate", request, AbortSignal.timeout(30_000), headers);
    return (await response.json()).token;
  } catch (error) {
    if (error instanceof Error && error.message === "etcdserver: authentication is not enabled") return null;
    throw error;
  }
}

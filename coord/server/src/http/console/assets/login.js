// The login dialog. It opens over the page, so that an expired token does not cost the user an edit.

import { explain, isOutage, send, token } from "./api.js";
import { openDialog } from "./dialog.js";
import { h, update } from "./dom.js";
import { notice } from "./widgets.js";

/** @type {Promise<void> | null} */
let pending = null;

/**
 * Resolves once the user has logged in. Concurrent callers share the dialog.
 * @returns {Promise<void>}
 */
export function logIn() {
  pending ??= (async () => {
    const reason = token.get() ? "Your session has expired." : "This cluster requires authentication.";
    // Browsers do not let a page ignore Escape, so the dialog is reopened.
    while (!(await ask(reason)));
    pending = null;
  })();
  return pending;
}

/** Forgets the token, and everything that was read with it. */
export function logOut() {
  token.set(null);
  location.reload();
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
      dialog.close("done");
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
    return (await (await send("/v3/auth/authenticate", request, AbortSignal.timeout(30_000))).json()).token;
  } catch (error) {
    if (error instanceof Error && error.message === "etcdserver: authentication is not enabled") return null;
    throw error;
  }
}

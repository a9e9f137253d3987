// The frame around the pages: navigation, connection state and account.

import { explain, onLoginRequired, token } from "./api.js";
import { visible } from "./bytes.js";
import { cluster, monitor } from "./cluster.js";
import { byId, h, update } from "./dom.js";
import { isLeaving, logIn, logOut, startAgain } from "./login.js";
import { keyPage } from "./pages/key.js";
import { keysPage } from "./pages/keys.js";
import { leasesPage } from "./pages/leases.js";
import { locksPage } from "./pages/locks.js";
import { overviewPage } from "./pages/overview.js";
import { queuePage } from "./pages/queue.js";
import { queuesPage } from "./pages/queues.js";
import { servicesPage } from "./pages/services.js";
import { streamPage } from "./pages/stream.js";
import { streamsPage } from "./pages/streams.js";
import { setUpTheme } from "./theme.js";
import { View } from "./view.js";
import { address, badge, button, muted, notice } from "./widgets.js";

/** @type {{ path: string, label?: string, section?: string, open: (view: View) => void }[]} */
const PAGES = [
  { path: "", label: "Overview", open: overviewPage },
  { path: "keys", label: "Keys", open: keysPage },
  { path: "key", section: "keys", open: keyPage },
  { path: "leases", label: "Leases", open: leasesPage },
  { path: "locks", label: "Locks and elections", open: locksPage },
  { path: "services", label: "Services", open: servicesPage },
  { path: "queues", label: "Queues", open: queuesPage },
  { path: "queue", section: "queues", open: queuePage },
  { path: "streams", label: "Streams", open: streamsPage },
  { path: "stream", section: "streams", open: streamPage },
];

/** @type {View | null} */
let view = null;

/** @type {string | null} The user whose data the pages hold. */
let user = null;

function route() {
  const [, path = "", query] = /^#\/([^?]*)\??(.*)$/s.exec(location.hash) ?? [];
  const page = PAGES.find((it) => it.path === path);
  const links = PAGES.filter((it) => it.label).map((it) => {
    const current = it.path === (page?.section ?? path);
    return h("a", { href: address(it.path), "aria-current": current && "page" }, it.label);
  });
  update(byId("navigation"), ...links);
  if (!cluster.status || isLeaving) return;
  view?.close();
  const root = h("div");
  byId("page").replaceChildren(root);
  view = new View(root, new URLSearchParams(query));
  try {
    if (page) page.open(view);
    else view.show("Page not found", "Choose a page from the menu.");
  } catch (error) {
    view.show("Invalid address", explain(error));
  }
}

function showState() {
  const { status, state, problem } = cluster;
  const [tone, label, advice] = /** @type {const} */ ({
    connected: ["good", "Connected", ""],
    "no-quorum": [
      "warn",
      "No quorum",
      "This node knows no leader. Writes fail and the data shown may be stale until a majority of voters can reach each other.",
    ],
    disconnected: ["bad", "Disconnected", `${problem} The data shown may be stale. Reconnecting…`],
  })[state];
  document.body.dataset.state = state;
  update(byId("banner"), advice && notice(tone, h("strong", {}, `${label}. `), advice));
  update(
    byId("connection"),
    badge(tone, label),
    status && muted(`Member ${status.member} · v${status.version}`),
  );
  if (!status || isLeaving) return;
  update(
    byId("account"),
    muted(status.user ? `Logged in as ${visible(status.user)}` : "Authentication is off"),
    status.user && token.get() && button("Log out", logOut),
  );
  if (view && user && status.user !== user) startAgain();
  user = status.user;
  if (!view) route();
}

setUpTheme(byId("theme"));
byId("skip").onclick = () => byId("page").focus();
addEventListener("hashchange", () => {
  route();
  scrollTo(0, 0);
  if (document.activeElement?.tagName !== "INPUT") byId("page").focus({ preventScroll: true });
});
onLoginRequired(logIn);
route();
monitor(showState);

// Browses keys by prefix. Pages start at a key, not at an offset, and values are not loaded.

import { mayWriteSome, readable } from "../access.js";
import { explain } from "../api.js";
import { fromEscaped, toEscaped } from "../bytes.js";
import { h, update } from "../dom.js";
import { count, leaseId } from "../format.js";
import { intersect, ofKey, ofPrefix } from "../spans.js";
import { read } from "../store.js";
import { placeholder } from "../view.js";
import { address, empty, keyLink, muted, pager, row, table } from "../widgets.js";

/** @import { Bytes } from "../bytes.js" */
/** @import { Span } from "../spans.js" */
/** @import { View } from "../view.js" */

const PAGE_SIZES = [50, 250, 1000];

/** The most sub-prefixes to offer. Each can take a request to find. */
const MAX_CHILDREN = 16;

/** @param {View} view */
export function keysPage(view) {
  const prefix = view.parameter("prefix");
  let from = view.parameter("from");
  const limit = h("select", {}, ...PAGE_SIZES.map((it) => h("option", {}, String(it))));
  const [children, list] = [h("nav", { class: "row", "aria-label": "Prefixes" }), placeholder()];
  const create = row();
  view.show("Keys", breadcrumbs(prefix), toolbar(prefix, limit, create), children, list);

  /** @type {Span[] | null} */
  let known = null;
  const refreshSpans = async () => {
    known = await readable(prefix);
    const link = h("a", { class: "button primary", href: address("key", { prefix }) }, "New key");
    update(create, mayWriteSome(prefix) && link);
    return known;
  };
  const currentSpans = async () => known ?? (await refreshSpans());

  /** @type {(end?: Bytes) => Promise<Bytes>} Returns the first key of the page that ends before `end`. */
  const pageBefore = async (end) => {
    const spans = intersect(await currentSpans(), { end });
    const found = await read(spans, { limit: Number(limit.value), keys_only: true, sort_order: "DESCEND" });
    return found.count > found.entries.length ? (found.entries.at(-1)?.key ?? "") : "";
  };

  const fetchPage = async () => {
    const spans = await currentSpans();
    /** @type {(start: Bytes) => ReturnType<typeof read>} */
    const pageAt = (start) =>
      read(intersect(spans, { start }), { limit: Number(limit.value), keys_only: true });
    let [page, before] = await Promise.all([
      pageAt(from),
      read(intersect(spans, { end: from }), { count_only: true }),
    ]);
    const total = before.count + page.count;
    // The keys of this page have been deleted.
    if (total > 0 && page.count === 0) page = await pageAt(await pageBefore());
    return { entries: page.entries, skipped: Math.max(0, total - page.count), total, denied: !spans.length };
  };

  const load = view.loader(fetchPage, ({ entries, skipped, total, denied }) => {
    if (denied)
      return update(list, empty("No access", "Your roles do not let you read keys with this prefix."));
    if (!entries.length) {
      return update(
        list,
        empty("No keys", prefix ? "No key has this prefix." : "Keys appear here as they are written."),
      );
    }
    const rows = entries.map((entry) => [
      keyLink(entry.key),
      entry.lease && h("code", {}, leaseId(entry.lease)),
      count(entry.version),
      count(entry.created),
      count(entry.modified),
    ]);
    const position = pager({ skipped, shown: entries.length, total }, (to) => {
      const starts = {
        First: async () => "",
        Previous: () => pageBefore(entries[0].key),
        Next: async () => ofKey(entries[entries.length - 1].key).end,
        Last: () => pageBefore(),
      };
      move(starts[to]);
    });
    const columns = ["Key", "Lease", ">Version", ">Create revision", ">Mod revision"];
    update(list, h("div", { class: "card keys" }, position, table(columns, rows)));
  });

  const move = view.loader(
    (/** @type {() => Promise<Bytes>} */ findStart) => findStart(),
    (start) => {
      from = start;
      history.replaceState(null, "", address("keys", { prefix, from }));
      load();
    },
  );

  limit.onchange = () => load();
  view.follow(refreshSpans, load);
  const loadChildren = view.loader(
    async () => findChildren(prefix, await currentSpans()),
    ({ found, complete }) => {
      /** @type {(child: Bytes) => HTMLElement} */
      const link = (child) =>
        h(
          "a",
          { class: "chip", href: address("keys", { prefix: child }) },
          toEscaped(child.slice(prefix.length)),
        );
      update(children, ...found.map(link), found.length > 0 && !complete && muted("…"));
    },
  );
  loadChildren();
}

/**
 * Links to each ancestor of a key or prefix.
 * @param {Bytes} path
 * @returns {HTMLElement}
 */
export function breadcrumbs(path) {
  let prefix = "";
  const links = (path.match(/[^/]*\//g) ?? []).map((segment) => {
    prefix += segment;
    return h("a", { class: "code", href: address("keys", { prefix }) }, toEscaped(segment));
  });
  return h("span", { class: "breadcrumbs" }, h("a", { href: address("keys") }, "All keys"), ...links);
}

/**
 * @param {Bytes} prefix
 * @param {HTMLSelectElement} limit
 * @param {HTMLElement} actions
 * @returns {HTMLElement}
 */
function toolbar(prefix, limit, actions) {
  const input = h("input", {
    class: "code",
    "aria-label": "Prefix",
    placeholder: "Prefix",
    spellcheck: "false",
  });
  input.value = toEscaped(prefix);
  input.oninput = () => input.setCustomValidity("");
  const form = h(
    "form",
    { class: "toolbar" },
    input,
    h("button", {}, "Browse"),
    row(h("label", { class: "row" }, muted("Page size"), limit)),
    actions,
  );
  form.onsubmit = (event) => {
    event.preventDefault();
    try {
      location.hash = address("keys", { prefix: fromEscaped(input.value) });
    } catch (error) {
      input.setCustomValidity(explain(error));
      input.reportValidity();
    }
  };
  return form;
}

/**
 * Finds the prefixes that are one `/` longer, by skipping the keys of each.
 * @param {Bytes} prefix
 * @param {Span[]} spans
 * @returns {Promise<{ found: Bytes[], complete: boolean }>}
 */
async function findChildren(prefix, spans) {
  /** @type {Bytes[]} */
  const found = [];
  let start = "";
  for (let step = 0; step < MAX_CHILDREN; step++) {
    const page = await read(intersect(spans, { start }), { limit: 50, keys_only: true });
    for (const { key } of page.entries) {
      const child = key.slice(0, key.indexOf("/", prefix.length) + 1);
      if (child && child !== found.at(-1)) found.push(child);
      start = (child ? ofPrefix(child) : ofKey(key)).end;
    }
    if (found.length > MAX_CHILDREN) break;
    if (page.count === page.entries.length) return { found, complete: true };
  }
  return { found: found.slice(0, MAX_CHILDREN), complete: false };
}

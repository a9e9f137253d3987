// Lists services and their instances, which are stored at PREFIX/SERVICE/INSTANCE.

import { readable } from "../access.js";
import { fromText, toEscaped, toText, visible } from "../bytes.js";
import { cluster } from "../cluster.js";
import { h, update } from "../dom.js";
import { count, leaseId, plural } from "../format.js";
import { intersect, ofKey } from "../spans.js";
import { read } from "../store.js";
import { placeholder } from "../view.js";
import { address, badge, empty, keyLink, muted, notice, Paging, row } from "../widgets.js";

/** @import { Bytes } from "../bytes.js" */
/** @import { Entry } from "../store.js" */
/** @import { View } from "../view.js" */
/** @typedef {{ service: Bytes, address: string, tags: string[], entry: Entry }} Instance */

/** The most keys to read, in all and in one request. */
const MAX_KEYS = 50_000;
const BATCH = 2000;

/** SERVICE/INSTANCE, where the service name is a lowercase DNS label. */
const KEY = /^([a-z0-9](?:[a-z0-9_-]{0,61}[a-z0-9])?)\/./s;

/** @param {View} view */
export function servicesPage(view) {
  const root = fromText(cluster.status?.servicePrefix ?? "");
  const name = view.parameter("name");
  const prefix = name ? `${root}${name}/` : root;
  const list = placeholder();
  if (name) view.show(toEscaped(name), h("a", { href: address("services") }, "All services"), list);
  else view.show("Services", `Instances registered under ${toEscaped(root)}`, list);

  const paging = new Paging(() => load());
  const load = view.loader(
    () => scan(prefix),
    ({ entries, unread, denied }) => {
      if (denied)
        return update(list, empty("No access", `Your roles do not let you read ${toEscaped(prefix)}.`));
      const parsed = entries.map((entry) => parse(root, entry));
      const instances = parsed.filter((instance) => instance !== null);
      const malformed = entries.filter((_entry, index) => !parsed[index]);
      const hint = ["Register one with ", h("code", {}, "quorate service register"), "."];
      update(
        list,
        instances.length
          ? (name ? instanceTable : serviceTable)(paging, instances)
          : empty("No instances", ...hint),
        malformed.length > 0 &&
          notice(
            "warn",
            `Skipped ${plural(malformed.length, "malformed key")}. The first is `,
            keyLink(malformed[0].key),
          ),
        unread > 0 &&
          notice("warn", `The list is incomplete: it leaves out the last ${plural(unread, "key")}.`),
      );
    },
  );
  view.follow(() => readable(prefix), load);
}

/**
 * @param {Bytes} prefix
 * @returns {Promise<{ entries: Entry[], unread: number, denied: boolean }>}
 */
async function scan(prefix) {
  const spans = await readable(prefix);
  /** @type {Entry[]} */
  const entries = [];
  for (let start = ""; ; start = ofKey(entries[entries.length - 1].key).end) {
    const batch = await read(intersect(spans, { start }), { limit: BATCH });
    entries.push(...batch.entries);
    const unread = batch.count - batch.entries.length;
    if (!unread || entries.length >= MAX_KEYS) return { entries, unread, denied: !spans.length };
  }
}

/**
 * @param {Bytes} root
 * @param {Entry} entry
 * @returns {Instance | null} Null if the key or value is malformed.
 */
function parse(root, entry) {
  const service = KEY.exec(toText(entry.key.slice(root.length)) ?? "")?.[1];
  try {
    const { Op, Addr, Metadata, Tags } = JSON.parse(toText(entry.value) ?? "");
    const tags = Tags ?? (isStrings(Metadata?.tags) ? Metadata.tags : []);
    const valid = service && (Op ?? 0) === 0 && isAddress(Addr) && isStrings(tags);
    return valid ? { service, address: Addr, tags, entry } : null;
  } catch {
    return null;
  }
}

/** @type {(value: unknown) => boolean} */
const isStrings = (value) => Array.isArray(value) && value.every((item) => typeof item === "string");

/**
 * @param {unknown} value
 * @returns {boolean} Whether it is HOST:PORT, and the host is not a wildcard.
 */
function isAddress(value) {
  const url =
    typeof value === "string" && /^[\w.:[\]-]+:0*[1-9]\d*$/.test(value) && URL.parse(`http://${value}`);
  return !!url && !["0.0.0.0", "[::]"].includes(url.hostname);
}

/**
 * @param {Paging} paging
 * @param {Instance[]} all
 * @returns {HTMLElement}
 */
function serviceTable(paging, all) {
  const services = [...Map.groupBy(all, (instance) => instance.service)];
  return paging.slice(["Service", "Addresses", "Tags", ">Instances"], services, ([name, instances]) => [
    h("a", { href: address("services", { name }) }, h("strong", {}, toEscaped(name))),
    some(instances, 3, (instance) => h("code", {}, visible(instance.address))),
    tagList(instances.flatMap((instance) => instance.tags)),
    count(instances.length),
  ]);
}

/**
 * @param {Paging} paging
 * @param {Instance[]} instances
 * @returns {HTMLElement}
 */
function instanceTable(paging, instances) {
  return paging.slice(["Address", "Tags", "Key", "Lease"], instances, ({ address, tags, entry }) => [
    h("code", {}, visible(address)),
    tagList(tags),
    keyLink(entry.key),
    entry.lease ? h("code", {}, leaseId(entry.lease)) : muted("None"),
  ]);
}

/** @type {(tags: string[]) => HTMLElement} */
const tagList = (tags) => some([...new Set(tags)], 8, (tag) => badge("plain", visible(tag)));

/**
 * Shows the first items and the number of the others.
 * @template T
 * @param {T[]} items
 * @param {number} limit
 * @param {(item: T) => HTMLElement} show
 * @returns {HTMLElement}
 */
function some(items, limit, show) {
  return row(
    ...items.slice(0, limit).map(show),
    items.length > limit && muted(`+${count(items.length - limit)}`),
  );
}

// Lists locks and elections, each with its holder and waiters.

import { call } from "../api.js";
import { fromBase64, preview } from "../bytes.js";
import { h, update } from "../dom.js";
import { count, duration, leaseId } from "../format.js";
import { placeholder } from "../view.js";
import { address, badge, code, empty, muted, Paging, row } from "../widgets.js";

/** @import { View } from "../view.js" */
/** @typedef {{ key: string, value: string, lease: string, revision: string, remaining: number }} Contender */
/** @typedef {{ name: string, count: number, contenders: Contender[] }} Lock The first contender holds it. */

/** @param {View} view */
export function locksPage(view) {
  const list = placeholder();
  view.show(
    "Locks and elections",
    "The oldest contender holds the lock or leads. The others wait in order.",
    list,
  );
  const paging = new Paging(() => load());

  /** @type {() => Promise<{ total: number, skipped: number, items: Lock[] }>} */
  const fetchPage = () => call(`/ui/api/locks?skip=${paging.skipped}`);
  const load = view.loader(fetchPage, ({ total, skipped, items }) => {
    if (!total) {
      const hint = ["Take one with ", h("code", {}, "quorate lock NAME"), "."];
      return update(list, empty("No locks or elections", ...hint));
    }
    const rows = items.map(({ name, count: all, contenders: [holder, ...waiters] }) => [
      h("strong", {}, code(fromBase64(name))),
      row(badge("good", "Holder"), ...contender(holder)),
      count(holder.revision),
      duration(holder.remaining),
      h(
        "div",
        { class: "lines" },
        ...waiters.map((waiter, index) => row(badge("plain", `${index + 1}`), ...contender(waiter))),
        all > waiters.length + 1 && muted(`and ${count(all - waiters.length - 1)} more`),
        all === 1 && muted("None"),
      ),
    ]);
    update(
      list,
      paging.page(["Name", "Holder", "Queued at revision", "Lease left", "Waiters"], rows, skipped, total),
    );
  });
  view.poll(2000, load);
}

/**
 * Shows a contender's lease, linked to its key, and the value that it publishes.
 * @param {Contender} contender
 * @returns {HTMLElement[]}
 */
function contender({ key, value, lease }) {
  const link = h("a", { class: "code", href: address("key", { key: fromBase64(key) }) }, leaseId(lease));
  return value ? [link, h("code", {}, preview(fromBase64(value)))] : [link];
}

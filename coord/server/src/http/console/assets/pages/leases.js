// Lists leases with their keys.

import { call } from "../api.js";
import { fromBase64 } from "../bytes.js";
import { confirmed } from "../dialog.js";
import { h, update } from "../dom.js";
import { count, duration, leaseId, plural } from "../format.js";
import { placeholder } from "../view.js";
import { button, empty, keyLink, muted, Paging, row } from "../widgets.js";

/** @import { View } from "../view.js" */
/** @typedef {{ id: string, granted: number, remaining: number, keyCount: number, keys: string[], mayRevoke: boolean }} Lease */

/** @param {View} view */
export function leasesPage(view) {
  const list = placeholder();
  view.show("Leases", "A lease deletes its keys when it expires or is revoked.", list);
  const paging = new Paging(() => load());

  /** @type {(lease: Lease) => Promise<string | undefined>} */
  const revoke = async ({ id, keyCount }) => {
    const consequence = ` ends now, which deletes ${plural(keyCount, "key")} and releases its locks.`;
    const name = h("code", {}, leaseId(id));
    if (!(await confirmed("Revoke this lease?", "Revoke", "Lease ", name, consequence))) return undefined;
    await call("/v3/lease/revoke", { ID: id });
    await load();
    return `Revoked lease ${leaseId(id)}.`;
  };

  /** @type {() => Promise<{ total: number, skipped: number, items: Lease[] }>} */
  const fetchPage = () => call(`/ui/api/leases?skip=${paging.skipped}`);
  const load = view.loader(fetchPage, ({ total, skipped, items }) => {
    if (!total) return update(list, empty("No leases", "There are no leases whose keys you may read."));
    const rows = items.map((lease) => [
      h("code", {}, leaseId(lease.id)),
      keys(lease),
      row(
        h("progress", { value: lease.remaining, max: lease.granted, "aria-label": "Time left" }),
        `${duration(lease.remaining)} of ${duration(lease.granted)}`,
      ),
      lease.mayRevoke && button("Revoke…", () => view.act(() => revoke(lease)), { class: "danger" }),
    ]);
    update(list, paging.page(["Lease", "Keys", "Time left", ">Action"], rows, skipped, total));
  });
  view.poll(2000, load);
}

/**
 * @param {Lease} lease
 * @returns {HTMLElement}
 */
function keys({ keys, keyCount }) {
  if (!keyCount) return muted("None");
  const more = keyCount > keys.length && muted(`and ${count(keyCount - keys.length)} more`);
  return h("div", { class: "lines" }, ...keys.map(fromBase64).map(keyLink), more);
}

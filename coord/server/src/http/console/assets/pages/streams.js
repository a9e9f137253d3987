// Lists streams with the lag of their consumer groups.

import { fromBase64 } from "../bytes.js";
import { h, update } from "../dom.js";
import { count, plural, size } from "../format.js";
import { listAll } from "../messaging.js";
import { placeholder } from "../view.js";
import { address, badge, code, empty, muted, Paging, row } from "../widgets.js";

/** @import { View } from "../view.js" */
/** @typedef {{ ms?: string, sequence?: string }} EntryId */
/** @typedef {{ name?: string, consumers?: string, pending?: string, lag?: string }} Group */
/** @typedef {{ name?: string, length?: string, bytes?: string, last_id?: EntryId, groups?: Group[] }} Stream */

/** @type {(id: EntryId | undefined) => string} */
export const entryId = (id) => `${id?.ms ?? 0}-${id?.sequence ?? 0}`;

/** @param {View} view */
export function streamsPage(view) {
  const list = placeholder();
  view.show(
    "Streams",
    "Lag counts undelivered entries. Pending entries are delivered but not acknowledged.",
    list,
  );
  const paging = new Paging(() => load());

  /** @type {() => Promise<Stream[]>} */
  const fetchStreams = () => listAll("stream");
  const load = view.loader(fetchStreams, (streams) => {
    if (!streams.length) return update(list, empty("No streams", "There are no streams that you may read."));
    const table = paging.slice(
      ["Stream", ">Entries", ">Size", "Last ID", "Consumer groups"],
      streams,
      (stream) => [
        h("a", { href: address("stream", { name: fromBase64(stream.name) }) }, code(fromBase64(stream.name))),
        count(stream.length),
        size(stream.bytes),
        h("code", {}, entryId(stream.last_id)),
        stream.groups ? h("div", { class: "lines" }, ...stream.groups.map(group)) : muted("None"),
      ],
    );
    update(list, table);
  });
  view.poll(2000, load);
}

/**
 * @param {Group} group
 * @returns {HTMLElement}
 */
function group({ name, consumers = "0", pending, lag }) {
  return row(
    code(fromBase64(name)),
    badge(lag ? "warn" : "good", `Lag ${count(lag)}`),
    muted(`${count(pending)} pending, ${plural(Number(consumers), "consumer")}`),
  );
}

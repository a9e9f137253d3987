// Lists queues with their depth and dead letters.

import { mayRead, mayWrite, refreshAccess } from "../access.js";
import { confirmed } from "../dialog.js";
import { h, update } from "../dom.js";
import { count, duration, plural, size } from "../format.js";
import { BATCH, execute, listAll } from "../messaging.js";
import { placeholder } from "../view.js";
import { address, badge, button, empty, muted, Paging, row } from "../widgets.js";

/** @import { View } from "../view.js" */

/**
 * @typedef {object} Queue
 * @property {string} name
 * @property {Settings} [settings]
 * @property {{ sent?: string, received?: string, acknowledged?: string, expired?: string }} [totals]
 * @property {string} [ready]
 * @property {string} [in_flight]
 * @property {string} [delayed]
 * @property {string} [oldest_sent_ms]
 * @property {string} [bytes]
 */

/**
 * @typedef {object} Settings
 * @property {number} [visibility_seconds]
 * @property {number} [delay_seconds]
 * @property {number} [retention_seconds]
 * @property {number} [max_message_bytes]
 * @property {string} [max_bytes]
 * @property {boolean} [content_deduplication]
 * @property {string} [dead_letter_queue]
 * @property {number} [max_receives]
 */

const COLUMNS = ["Queue", ">Ready", ">In flight", ">Delayed", ">Oldest", ">Size", "Dead letters", ">Actions"];

/** @param {View} view */
export function queuesPage(view) {
  const list = placeholder();
  view.show("Queues", "Each message goes to one consumer at a time, until it is deleted.", list);
  const paging = new Paging(() => load());

  /** @type {() => Promise<Queue[]>} */
  const fetchQueues = () => refreshAccess().then(() => listAll("queue"));
  const load = view.loader(fetchQueues, (queues) => {
    if (!queues.length) return update(list, empty("No queues", "There are no queues that you may read."));
    const byName = new Map(queues.map((queue) => [queue.name, queue]));
    const sources = Map.groupBy(queues, (queue) => queue.settings?.dead_letter_queue);
    const table = paging.slice(COLUMNS, queues, (queue) => [
      h("strong", {}, queueLink(queue.name)),
      count(queue.ready),
      count(queue.in_flight),
      count(queue.delayed),
      queue.oldest_sent_ms ? duration((Date.now() - Number(queue.oldest_sent_ms)) / 1000) : "–",
      size(queue.bytes),
      deadLetters(queue, byName),
      actions(view, queue, sources.get(queue.name) ?? [], load),
    ]);
    update(list, table);
  });
  view.poll(2000, load);
}

/** @type {(name: string) => HTMLElement} */
export const queueLink = (name) => h("a", { href: address("queue", { name }) }, name);

/** @type {(name: string) => boolean} */
const mayChange = (name) => mayWrite(`quorate/queues/${name}`);

/** @type {(name: string) => boolean} Looking at messages needs the same access as receiving them. */
export const mayReceive = (name) => mayRead(`quorate/queues/${name}`) && mayChange(name);

/**
 * Returns the buttons that the user's roles allow.
 * @param {View} view
 * @param {Queue} queue
 * @param {Queue[]} sources The queues whose dead letters it takes.
 * @param {() => Promise<void>} reload
 * @returns {HTMLElement}
 */
export function actions(view, queue, sources, reload) {
  /** @type {(action: typeof purge) => () => void} */
  const run = (action) => () => view.act(() => action(queue).finally(reload));
  const mayRedrive = mayReceive(queue.name) && sources.some(({ name }) => mayChange(name));
  return row(
    mayRedrive && button("Redrive…", run(redrive)),
    mayChange(queue.name) && button("Purge…", run(purge), { class: "danger" }),
  );
}

/** @type {(queue: Queue) => number} */
const depth = ({ ready = "0", in_flight = "0", delayed = "0" }) =>
  Number(ready) + Number(in_flight) + Number(delayed);

/**
 * @param {Queue} queue
 * @param {Map<string, Queue>} byName
 * @returns {HTMLElement}
 */
function deadLetters(queue, byName) {
  const name = queue.settings?.dead_letter_queue;
  if (!name) return muted("–");
  const target = byName.get(name);
  return row(target && badge(depth(target) ? "bad" : "plain", count(depth(target))), muted(`in ${name}`));
}

/**
 * @param {Queue} queue
 * @returns {Promise<string | undefined>}
 */
async function purge(queue) {
  const consequence = ` loses all its messages, currently ${count(depth(queue))}. This cannot be undone.`;
  if (!(await confirmed("Purge this queue?", "Purge", h("code", {}, queue.name), consequence)))
    return undefined;
  await execute("queue", { queue: queue.name, purge: {} });
  return `Purged ${queue.name}.`;
}

/**
 * @param {Queue} queue
 * @returns {Promise<string | undefined>}
 */
async function redrive(queue) {
  const consequence = [
    "The messages in ",
    h("code", {}, queue.name),
    " return to the queues that they came from.",
  ];
  if (!(await confirmed("Redrive these messages?", "Redrive", ...consequence))) return undefined;
  let total = 0;
  // Stops at the initial depth, because messages that fail again come back.
  do {
    /** @type {{ moved?: number }} */
    const { moved = 0 } = await execute("queue", { queue: queue.name, redrive: { limit: BATCH } });
    if (!moved) break;
    total += moved;
  } while (total < depth(queue));
  return `Moved ${plural(total, "message")}.`;
}

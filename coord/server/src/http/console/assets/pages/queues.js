// Lists queues with their depth and dead letters.

import { confirmed } from "../dialog.js";
import { h, update } from "../dom.js";
import { count, duration, plural, size } from "../format.js";
import { BATCH, execute, listAll } from "../messaging.js";
import { placeholder } from "../view.js";
import { badge, button, empty, muted, Paging, row } from "../widgets.js";

/** @import { View } from "../view.js" */

/**
 * @typedef {object} Queue
 * @property {string} name
 * @property {{ dead_letter_queue?: string }} [settings]
 * @property {string} [ready]
 * @property {string} [in_flight]
 * @property {string} [delayed]
 * @property {string} [oldest_sent_ms]
 * @property {string} [bytes]
 */

const COLUMNS = ["Queue", ">Ready", ">In flight", ">Delayed", ">Oldest", ">Size", "Dead letters", ">Actions"];

/** @param {View} view */
export function queuesPage(view) {
  const list = placeholder();
  view.show("Queues", "Each message goes to one consumer at a time, until it is deleted.", list);
  const paging = new Paging(() => load());

  /** @type {(action: typeof purge, queue: Queue) => () => void} */
  const run = (action, queue) => () => view.act(() => action(queue).finally(load));

  /** @type {() => Promise<Queue[]>} */
  const fetchQueues = () => listAll("queue");
  const load = view.loader(fetchQueues, (queues) => {
    if (!queues.length) return update(list, empty("No queues", "There are no queues that you may read."));
    const byName = new Map(queues.map((queue) => [queue.name, queue]));
    const targets = new Set(queues.map((queue) => queue.settings?.dead_letter_queue));
    const table = paging.slice(COLUMNS, queues, (queue) => [
      h("strong", {}, queue.name),
      count(queue.ready),
      count(queue.in_flight),
      count(queue.delayed),
      queue.oldest_sent_ms ? duration((Date.now() - Number(queue.oldest_sent_ms)) / 1000) : "–",
      size(queue.bytes),
      deadLetters(queue, byName),
      row(
        targets.has(queue.name) && button("Redrive…", run(redrive, queue)),
        button("Purge…", run(purge, queue), { class: "danger" }),
      ),
    ]);
    update(list, table);
  });
  view.poll(2000, load);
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

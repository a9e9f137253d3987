// Shows one queue: its rates and settings, and its messages and dead letters, which are not received.

import { refreshAccess } from "../access.js";
import { fromBase64, fromText, preview, visible } from "../bytes.js";
import { disclosure, h, update } from "../dom.js";
import { count, duration, plural, size } from "../format.js";
import { execute, Rates } from "../messaging.js";
import { placeholder } from "../view.js";
import {
  badge,
  button,
  card,
  empty,
  expandable,
  muted,
  row,
  statistic,
  table,
  wholeValue,
} from "../widgets.js";
import { actions, mayReceive, queueLink } from "./queues.js";

/** @import { Child } from "../dom.js" */
/** @import { View } from "../view.js" */
/** @import { Queue } from "./queues.js" */

/**
 * @typedef {object} Message
 * @property {string} id
 * @property {string} sequence
 * @property {{ body?: string, group?: string, attributes?: { name: string, value?: string }[] }} [content]
 * @property {number} [receive_count]
 * @property {string} [sent_ms]
 * @property {string} [source]
 * @property {boolean} [hidden]
 */

const PAGE_ROWS = 20;

/** @param {View} view */
export function queuePage(view) {
  const name = view.query.get("name") ?? "";
  const [summary, messages, deadLetters] = [placeholder(), h("div"), h("div")];
  view.show(
    visible(name),
    "A queue. Looking at its messages does not receive them.",
    summary,
    messages,
    deadLetters,
  );
  const rates = new Rates();
  /** @type {Set<string>} The queues whose messages are shown. */
  const shown = new Set();

  const fetchQueue = async () => {
    /** @type {[{ queues: [Queue] }, { queues?: Queue[] }, void]} */
    const [found, sources] = await Promise.all([
      execute("queue", { queue: name, describe: {} }),
      execute("queue", { list: { dead_letter_queue: name } }),
      refreshAccess(),
    ]);
    return { queue: found.queues[0], sources: sources.queues ?? [] };
  };

  /** @type {(title: string, queue: string | undefined, into: HTMLElement) => void} */
  const showOnce = (title, queue, into) => {
    if (!queue || shown.has(queue)) return;
    shown.add(queue);
    showMessages(view, title, queue, into);
  };

  const load = view.loader(fetchQueue, ({ queue, sources }) => {
    const reload = () => {
      shown.clear();
      return load();
    };
    update(
      summary,
      statistics(queue, rates),
      settings(queue, sources),
      actions(view, queue, sources, reload),
    );
    const target = queue.settings?.dead_letter_queue;
    showOnce("Messages", name, messages);
    showOnce(`Dead letters in ${target}`, target, deadLetters);
  });
  view.poll(2000, load);
}

/**
 * @param {Queue} queue
 * @param {Rates} rates
 * @returns {HTMLElement}
 */
function statistics({ ready, delayed, in_flight, oldest_sent_ms, totals = {} }, rates) {
  const oldest = oldest_sent_ms ? `, oldest ${age(oldest_sent_ms)}` : "";
  return h(
    "div",
    { class: "columns four" },
    statistic("Ready", count(ready), `${count(delayed)} delayed${oldest}`),
    statistic("With consumers", count(in_flight), `${rates.of("received", totals.received)} received`),
    statistic("Sent", rates.of("sent", totals.sent), `${count(totals.sent)} in total`),
    statistic("Deleted", rates.of("deleted", totals.acknowledged), `${count(totals.acknowledged)} in total`),
  );
}

/**
 * @param {Queue} queue
 * @param {Queue[]} sources
 * @returns {HTMLElement}
 */
function settings({ name, bytes, totals, settings = {} }, sources) {
  const { dead_letter_queue, max_receives = 0, max_bytes } = settings;
  const after = `after ${plural(max_receives, "receive")}`;
  /** @type {[string, Child][]} */
  const rows = [
    ["Size", max_bytes ? `${size(bytes)} of ${size(max_bytes)}` : `${size(bytes)}, no limit of its own`],
    ["Visibility timeout", duration(settings.visibility_seconds ?? 0)],
    ["Delay", duration(settings.delay_seconds ?? 0)],
    ["Retention", settings.retention_seconds ? duration(settings.retention_seconds) : "Unlimited"],
    ["Expired and discarded", totals?.expired && plural(Number(totals.expired), "message")],
    ["Largest message", size(settings.max_message_bytes)],
    ["Deduplication", name.endsWith(".fifo") && (settings.content_deduplication ? "By id or body" : "By id")],
    ["Dead letters go to", dead_letter_queue ? row(queueLink(dead_letter_queue), after) : muted("No queue")],
    ["Dead letters come from", sources.length > 0 && row(...sources.map((source) => queueLink(source.name)))],
  ];
  return card(
    "Settings",
    table(
      ["Setting", "Value"],
      rows.filter(([, value]) => value),
    ),
  );
}

/**
 * Shows a queue's messages a page at a time. They can be large, so they are loaded only on request.
 * @param {View} view
 * @param {string} title
 * @param {string} queue
 * @param {HTMLElement} into
 */
function showMessages(view, title, queue, into) {
  if (!mayReceive(queue))
    return update(into, card(title, empty("No access", "Your roles do not let you receive these.")));
  /** @type {(after: string) => Promise<{ messages?: Message[], more?: boolean }>} */
  const fetchPage = (after) => execute("queue", { queue, peek: { after, limit: PAGE_ROWS } });
  const load = view.loader(fetchPage, ({ messages = [], more }) => {
    const columns = ["Body", "State", ">Receives", ">Age"];
    const list = messages.length ? table(columns, messages.map(cells)) : empty("No messages");
    const next = more && button("Next", () => load(messages[messages.length - 1].sequence));
    const footer = h(
      "nav",
      { class: "pager" },
      row(
        button("Reload", () => load("0")),
        next,
      ),
    );
    update(into, card(title, list, footer));
  });
  load("0");
}

/**
 * @param {Message} message
 * @returns {Child[]}
 */
function cells({ id, content = {}, receive_count = 0, sent_ms, source, hidden }) {
  const body = fromBase64(content.body);
  const facts = [`Id ${id}`, content.group && `Group ${content.group}`, source && `From ${source}`];
  const details = disclosure(facts.join(), h("code", {}, preview(body)), () => {
    const attributes = (content.attributes ?? []).map((it) =>
      expandable(fromText(it.name), fromBase64(it.value)),
    );
    return [
      h("div", { class: "lines" }, ...facts.map((fact) => fact && muted(fact)), ...attributes),
      wholeValue(body),
    ];
  });
  const state = hidden ? badge("info", receive_count ? "In flight" : "Delayed") : badge("plain", "Ready");
  return [details, state, count(receive_count), age(sent_ms)];
}

/** @type {(unixMs: string | undefined) => string} */
const age = (unixMs) => duration((Date.now() - Number(unixMs)) / 1000);

// Runs operations on queues and streams.

import { call } from "./api.js";
import { rounded } from "./format.js";

/** The most items that one operation lists or moves. */
export const BATCH = 1000;

/**
 * Runs one operation. Throws if it is refused.
 * @template T
 * @param {"queue" | "stream"} target
 * @param {object} operation
 * @returns {Promise<T>}
 */
export async function execute(target, operation) {
  /** @type {{ outcomes: [{ failure?: { message: string }, queue: T, stream: T }] }} */
  const { outcomes } = await call("/v3/messaging/execute", { operations: [{ [target]: operation }] });
  if (outcomes[0].failure) throw new Error(outcomes[0].failure.message);
  return outcomes[0][target];
}

/**
 * Lists all the queues or streams that the user may read.
 * @template {{ name?: string }} T
 * @param {"queue" | "stream"} target
 * @returns {Promise<T[]>}
 */
export async function listAll(target) {
  /** @type {T[]} */
  const all = [];
  for (;;) {
    const after = all.length ? (all[all.length - 1].name ?? "") : undefined;
    /** @type {{ queues?: T[], streams?: T[] }} */
    const result = await execute(target, { list: { after, limit: BATCH } });
    const batch = result.queues ?? result.streams ?? [];
    // A short batch is not the end, because responses are also limited in bytes.
    if (!batch.length) return all;
    all.push(...batch);
  }
}

/** Turns counters into rates, from one load of a page to the next. */
export class Rates {
  /** @type {Map<string, { value: number, at: number }>} */
  #last = new Map();

  /**
   * @param {string} name
   * @param {number | string | undefined} counter
   * @returns {string}
   */
  of(name, counter) {
    const [before, now] = [this.#last.get(name), { value: Number(counter ?? 0), at: performance.now() }];
    this.#last.set(name, now);
    if (!before || now.value < before.value || now.at === before.at) return "–";
    return `${rounded((1000 * (now.value - before.value)) / (now.at - before.at))}/s`;
  }
}

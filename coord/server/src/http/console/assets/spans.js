// Ranges of keys.

/** @import { Bytes } from "./bytes.js" */
/** @typedef {{ start: Bytes, end: Bytes }} Span Includes `start` and excludes `end`. */

/** Sorts after every byte string. */
const INFINITY = "\u0100";

/** @type {Span} */
export const EVERYTHING = { start: "\0", end: INFINITY };

/** @type {(key: Bytes) => Span} */
export const ofKey = (key) => ({ start: key, end: `${key}\0` });

/**
 * @param {Bytes} prefix
 * @returns {Span}
 */
export function ofPrefix(prefix) {
  const stem = prefix.replace(/\xff+$/, "");
  const end = stem ? stem.slice(0, -1) + String.fromCharCode(stem.charCodeAt(stem.length - 1) + 1) : INFINITY;
  return { start: prefix || EVERYTHING.start, end };
}

/**
 * @param {Span[]} spans
 * @param {Partial<Span>} bounds
 * @returns {Span[]}
 */
export function intersect(spans, { start = "", end = INFINITY }) {
  return spans
    .map((span) => ({ start: [span.start, start].sort()[1], end: [span.end, end].sort()[0] }))
    .filter((span) => span.start < span.end);
}

/**
 * Sorts spans, and joins those that touch.
 * @param {Span[]} spans
 * @returns {Span[]}
 */
export function merge(spans) {
  /** @type {Span[]} */
  const merged = [];
  for (const span of spans.toSorted((one, other) => (one.start < other.start ? -1 : 1))) {
    const last = merged.at(-1);
    if (!last || last.end < span.start) merged.push({ ...span });
    else if (last.end < span.end) last.end = span.end;
  }
  return merged;
}

/**
 * Returns the fields that select a span in a request.
 * @param {Span} span
 * @returns {{ key: string, range_end?: string }}
 */
export function toRequest({ start, end }) {
  if (end === `${start}\0`) return { key: btoa(start) };
  return { key: btoa(start), range_end: btoa(end === INFINITY ? "\0" : end) };
}

// Turns the node's cumulative counters into the throughput and latency charts.

import { chart, WINDOW_MS } from "./chart.js";
import { h } from "./dom.js";
import { card, empty } from "./widgets.js";

/** @import { Sample } from "./chart.js" */
/** @typedef {[bound: number | null, count: number][]} Buckets Cumulative. The last bound is null. */
/** @typedef {{ commit: number, buckets: Buckets | null }} Counters */

/** Counters further apart than this are not compared, so that an outage shows as a gap. */
const MAX_INTERVAL_MS = 10_000;

/** @type {(Counters & { time: number }) | null} */
let previous = null;

/** @type {{ throughput: Sample, latency: Sample }[]} */
let samples = [];

/**
 * Records the counters, and returns the two charts.
 * @param {Counters} counters
 * @returns {HTMLElement[]}
 */
export function trafficCharts(counters) {
  record(counters, performance.now());
  const throughput = samples.map((it) => it.throughput);
  const latency = samples.map((it) => it.latency);
  const names = ["Log entries, cluster", ...(counters.buckets ? ["KV requests, this node"] : [])];
  return [
    card("Throughput", chart(names, "/s", throughput)),
    card(
      "KV latency on this node",
      counters.buckets
        ? chart(["Median", "99th percentile"], " ms", latency)
        : empty(
            "This node records no metrics",
            "Start it with ",
            h("code", {}, "--metrics"),
            " to see request rates and latency.",
          ),
    ),
  ];
}

/**
 * @param {Counters} counters
 * @param {number} time
 */
function record(counters, time) {
  const before = previous;
  previous = { ...counters, time };
  if (!before) return;
  /** @type {Buckets} */
  const added = (counters.buckets ?? []).map(([bound, count], at) => [
    bound,
    count - (before.buckets?.[at]?.[1] ?? 0),
  ]);
  const increases = [counters.commit - before.commit, added.at(-1)?.[1] ?? 0];
  // Counters fall when the node restarts.
  const valid = time - before.time < MAX_INTERVAL_MS && increases.every((increase) => increase >= 0);
  samples = samples.filter((it) => time - it.throughput.time <= WINDOW_MS);
  samples.push({
    throughput: { time, values: increases.map((it) => (valid ? (1000 * it) / (time - before.time) : null)) },
    latency: { time, values: [0.5, 0.99].map((share) => (valid ? quantile(added, share) : null)) },
  });
}

/**
 * Estimates a quantile in milliseconds, by interpolating within its bucket.
 * @param {Buckets} buckets
 * @param {number} share
 * @returns {number | null} Null if there were no requests.
 */
function quantile(buckets, share) {
  const rank = share * (buckets.at(-1)?.[1] ?? 0);
  let [lower, below] = [0, 0];
  if (rank === 0) return null;
  for (const [bound, count] of buckets) {
    if (bound === null) break;
    if (count >= rank) return 1000 * (lower + ((bound - lower) * (rank - below)) / (count - below));
    [lower, below] = [bound, count];
  }
  return 1000 * lower;
}

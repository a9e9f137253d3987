// Draws a line chart of the last minute.

import { h, svg } from "./dom.js";
import { rounded } from "./format.js";

/** @typedef {{ time: number, values: (number | null)[] }} Sample One value for each line. Null is a gap. */

/** The time that a chart covers. */
export const WINDOW_MS = 60_000;

/**
 * @param {string[]} names The name of each line.
 * @param {string} unit
 * @param {Sample[]} samples
 * @returns {HTMLElement}
 */
export function chart(names, unit, samples) {
  const latest = samples.at(-1);
  const top = roundUp(Math.max(1, ...samples.flatMap(({ values }) => values.map((value) => value ?? 0))));
  const lines = names.map((_name, line) => {
    let path = "";
    let connected = false;
    for (const { time, values } of samples) {
      const value = values[line];
      if (value !== null) {
        const x = 100 - (100 * ((latest?.time ?? 0) - time)) / WINDOW_MS;
        // `h0` makes an isolated sample a dot.
        path += `${connected ? "L" : "M"}${x.toFixed(2)} ${(100 - (100 * value) / top).toFixed(2)}h0`;
      }
      connected = value !== null;
    }
    return svg("path", { class: `line series-${line}`, d: path });
  });
  const legend = names.map((name, line) => {
    const value = latest?.values[line] ?? null;
    const text = value === null ? "–" : `${rounded(value)}${unit}`;
    return h("span", { class: `series-${line}` }, `${name} `, h("strong", {}, text));
  });
  return h(
    "figure",
    { class: "chart" },
    h("figcaption", {}, ...legend),
    h(
      "div",
      { class: "y", "aria-hidden": "true" },
      ...[top, top / 2, 0].map((it) => h("span", {}, rounded(it))),
    ),
    svg(
      "svg",
      { viewBox: "0 0 100 100", preserveAspectRatio: "none", "aria-hidden": "true" },
      svg("path", { class: "grid", d: "M0 0H100M0 50H100M0 100H100" }),
      ...lines,
    ),
    h(
      "div",
      { class: "x", "aria-hidden": "true" },
      ...["60 s ago", "30 s", "now"].map((it) => h("span", {}, it)),
    ),
  );
}

/**
 * Rounds up to a number that suits an axis.
 * @param {number} value
 * @returns {number}
 */
function roundUp(value) {
  const power = 10 ** Math.floor(Math.log10(value));
  return power * ([1, 2, 3, 4, 6, 8].find((step) => step * power >= value) ?? 10);
}

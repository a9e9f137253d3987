// Polls the status of the node that serves the console.

import { Code, call, explain, hasCode } from "./api.js";
import { sleep, untilVisible } from "./timing.js";

/**
 * @typedef {{ used: number, quota: number | null }} Usage
 *
 * @typedef {object} Status
 * @property {string} version
 * @property {string} cluster
 * @property {string} member
 * @property {string | null} user Null if authentication is disabled.
 * @property {string | null} leader
 * @property {number} term
 * @property {string} revision
 * @property {string} compacted
 * @property {Usage} keys
 * @property {Usage} messages
 * @property {{ member: string, name: string }[]} alarms
 * @property {{ name: string, expires: number }[]} certificates
 * @property {string} servicePrefix
 */

export const cluster = {
  /** @type {Status | null} The last status received. */
  status: null,
  /** @type {"connected" | "no-quorum" | "disconnected"} */
  state: "disconnected",
  /** Why the node is disconnected. */
  problem: "",
};

/**
 * Keeps `cluster` up to date for as long as the page is open.
 * @param {() => void} changed
 */
export async function monitor(changed) {
  for (;;) {
    try {
      /** @type {Status} */
      const status = await call("/ui/api/status");
      cluster.status = status;
      cluster.state = status.leader ? "connected" : "no-quorum";
    } catch (error) {
      cluster.state = hasCode(error, Code.UNAVAILABLE) ? "no-quorum" : "disconnected";
      cluster.problem = explain(error);
    }
    changed();
    await sleep(1000);
    await untilVisible();
  }
}

// Reads the earlier versions of a key.

import { Code, hasCode } from "./api.js";
import { get } from "./store.js";

/** @import { Entry } from "./store.js" */
/** @typedef {{ versions: Entry[], end: "created" | "compacted" | "limit" }} History */

/**
 * Walks back from `current` to the key's creation, newest first.
 * @param {Entry} current
 * @param {number} limit
 * @param {Entry[]} known An earlier result, which saves requests.
 * @returns {Promise<History>}
 */
export async function readHistory(current, limit, known) {
  const versions = [current];
  for (let entry = current; entry.version !== "1"; ) {
    if (versions.length >= limit) return { versions, end: "limit" };
    const index = known.findIndex((it) => it.modified === entry.modified);
    try {
      const before =
        (index >= 0 && known[index + 1]) || (await get(entry.key, `${BigInt(entry.modified) - 1n}`));
      if (!before) return { versions, end: "compacted" };
      versions.push(before);
      entry = before;
    } catch (error) {
      if (hasCode(error, Code.OUT_OF_RANGE)) return { versions, end: "compacted" };
      throw error;
    }
  }
  return { versions, end: "created" };
}

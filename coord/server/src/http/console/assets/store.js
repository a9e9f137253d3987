// Reads and writes keys.

import { call } from "./api.js";
import { fromBase64 } from "./bytes.js";
import { cluster } from "./cluster.js";
import { ofKey, toRequest } from "./spans.js";

/** @import { Bytes } from "./bytes.js" */
/** @import { Span } from "./spans.js" */

/**
 * @typedef {object} Entry
 * @property {Bytes} key
 * @property {Bytes} value
 * @property {string} created The create revision.
 * @property {string} modified The modification revision.
 * @property {string} version
 * @property {string | undefined} lease
 *
 * @typedef {object} KeyValue
 * @property {string} key
 * @property {string} [value]
 * @property {string} create_revision
 * @property {string} mod_revision
 * @property {string} version
 * @property {string} [lease]
 *
 * @typedef {object} ReadOptions
 * @property {number} [limit]
 * @property {boolean} [keys_only]
 * @property {boolean} [count_only]
 * @property {"DESCEND"} [sort_order]
 * @property {string} [revision]
 */

/**
 * Reads sorted spans as one range. Without a quorum, reads the node's local state.
 * @param {Span[]} spans
 * @param {ReadOptions} options
 * @returns {Promise<{ entries: Entry[], count: number }>} `count` ignores the limit.
 */
export async function read(spans, options) {
  const serializable = cluster.state !== "connected";
  /** @type {{ kvs?: KeyValue[], count?: string }[]} */
  const responses = await Promise.all(
    spans.map((span) => call("/v3/kv/range", { ...toRequest(span), ...options, serializable })),
  );
  if (options.sort_order) responses.reverse();
  const found = responses.flatMap(({ kvs = [] }) => kvs).slice(0, options.limit);
  return {
    entries: found.map((kv) => ({
      key: fromBase64(kv.key),
      value: fromBase64(kv.value),
      created: kv.create_revision,
      modified: kv.mod_revision,
      version: kv.version,
      lease: kv.lease,
    })),
    count: responses.reduce((sum, { count = 0 }) => sum + Number(count), 0),
  };
}

/**
 * @param {Bytes} key
 * @param {string} [revision]
 * @returns {Promise<Entry | null>}
 */
export async function get(key, revision) {
  return (await read([ofKey(key)], { revision })).entries[0] ?? null;
}

/**
 * Writes or deletes a key if it is still as the user saw it. A write keeps the key's lease.
 * @param {Bytes} name
 * @param {string | undefined} seen The mod revision, or undefined if the key must not exist.
 * @param {Bytes | null} value Null to delete the key.
 * @returns {Promise<string | null>} The new revision, or null if the key has changed.
 */
export async function compareAndSwap(name, seen, value) {
  const key = btoa(name);
  const change =
    value === null
      ? { request_delete_range: { key } }
      : { request_put: { key, value: btoa(value), ignore_lease: seen !== undefined } };
  const compare = [{ key, target: "MOD", result: "EQUAL", mod_revision: seen ?? "0" }];
  /** @type {{ header: { revision: string }, succeeded?: boolean }} */
  const { header, succeeded } = await call("/v3/kv/txn", { compare, success: [change] });
  return succeeded ? header.revision : null;
}

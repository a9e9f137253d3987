// Finds the keys that the user may read and write. The server refuses a range unless all of it is readable.

import { call } from "./api.js";
import { fromBase64 } from "./bytes.js";
import { cluster } from "./cluster.js";
import { EVERYTHING, intersect, merge, ofKey, ofPrefix } from "./spans.js";

/** @import { Bytes } from "./bytes.js" */
/** @import { Span } from "./spans.js" */
/** @typedef {{ permType?: string, key?: string, range_end?: string }} Permission */

/** The last result. Without a quorum the roles cannot be read, so at first everything is tried. */
let known = { read: [EVERYTHING], write: [EVERYTHING] };

/** Reads the user's roles again, if that is possible. */
export async function refreshAccess() {
  if (cluster.state === "connected") known = await granted();
}

/**
 * Returns the readable parts of a prefix, in order.
 * @param {Bytes} prefix
 * @returns {Promise<Span[]>}
 */
export async function readable(prefix) {
  await refreshAccess();
  return intersect(known.read, ofPrefix(prefix));
}

/** @type {(key: Bytes) => boolean} As of the last refresh, like the next two. */
export const mayRead = (key) => intersect(known.read, ofKey(key)).length > 0;

/** @type {(key: Bytes) => boolean} */
export const mayWrite = (key) => intersect(known.write, ofKey(key)).length > 0;

/** @type {(prefix: Bytes) => boolean} */
export const mayWriteSome = (prefix) => intersect(known.write, ofPrefix(prefix)).length > 0;

/** @returns {Promise<{ read: Span[], write: Span[] }>} */
async function granted() {
  const [name, all] = [cluster.status?.user, { read: [EVERYTHING], write: [EVERYTHING] }];
  if (!name) return all;
  /** @type {{ roles?: string[] }} */
  const { roles = [] } = await call("/v3/auth/user/get", { name });
  if (roles.includes("root")) return all;
  /** @type {{ perm?: Permission[] }[]} */
  const responses = await Promise.all(roles.map((role) => call("/v3/auth/role/get", { role })));
  const permissions = responses.flatMap(({ perm = [] }) => perm);
  /** @type {(only: string) => Span[]} */
  const except = (only) => merge(permissions.filter(({ permType = "READ" }) => permType !== only).map(span));
  return { read: except("WRITE"), write: except("READ") };
}

/**
 * @param {Permission} permission
 * @returns {Span}
 */
function span(permission) {
  const [start, end] = [fromBase64(permission.key), fromBase64(permission.range_end)];
  return end ? { start, end: end === "\0" ? EVERYTHING.end : end } : ofKey(start);
}

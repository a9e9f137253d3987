// Finds the keys that the user may read. The server refuses a range unless all of it is readable.

import { call } from "./api.js";
import { fromBase64 } from "./bytes.js";
import { cluster } from "./cluster.js";
import { EVERYTHING, intersect, merge, ofKey, ofPrefix } from "./spans.js";

/** @import { Bytes } from "./bytes.js" */
/** @import { Span } from "./spans.js" */
/** @typedef {{ permType?: string, key?: string, range_end?: string }} Permission */

/** The last result. Without a quorum the roles cannot be read, so at first everything is tried. */
let known = [EVERYTHING];

/**
 * Returns the readable parts of a prefix, in order.
 * @param {Bytes} prefix
 * @returns {Promise<Span[]>}
 */
export async function readable(prefix) {
  if (cluster.state === "connected") known = await granted();
  return intersect(known, ofPrefix(prefix));
}

/** @returns {Promise<Span[]>} */
async function granted() {
  const name = cluster.status?.user;
  if (!name) return [EVERYTHING];
  /** @type {{ roles?: string[] }} */
  const { roles = [] } = await call("/v3/auth/user/get", { name });
  if (roles.includes("root")) return [EVERYTHING];
  /** @type {{ perm?: Permission[] }[]} */
  const responses = await Promise.all(roles.map((role) => call("/v3/auth/role/get", { role })));
  const permissions = responses.flatMap(({ perm = [] }) => perm).filter((it) => it.permType !== "WRITE");
  return merge(
    permissions.map((permission) => {
      const [start, end] = [fromBase64(permission.key), fromBase64(permission.range_end)];
      return end ? { start, end: end === "\0" ? EVERYTHING.end : end } : ofKey(start);
    }),
  );
}

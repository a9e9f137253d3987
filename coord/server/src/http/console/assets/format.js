// Formats numbers for display.

/**
 * @param {number | string | undefined} value A number, or a 64-bit field of the gateway, which omits zeros.
 * @returns {string}
 */
export function count(value) {
  return BigInt(value ?? 0).toLocaleString("en-US");
}

/**
 * @param {number} value
 * @param {string} noun
 * @returns {string}
 */
export function plural(value, noun) {
  return `${count(value)} ${noun}${value === 1 ? "" : "s"}`;
}

/**
 * Rounds to three significant digits.
 * @param {number} value
 * @returns {string}
 */
export function rounded(value) {
  return value.toLocaleString("en-US", { maximumSignificantDigits: 3 });
}

/**
 * @param {number | string | undefined} bytes
 * @returns {string}
 */
export function size(bytes) {
  let value = Number(bytes ?? 0);
  for (const unit of ["B", "KiB", "MiB", "GiB"]) {
    if (value < 1024) return `${rounded(value)} ${unit}`;
    value /= 1024;
  }
  return `${rounded(value)} TiB`;
}

/**
 * @param {number} seconds
 * @returns {string}
 */
export function duration(seconds) {
  if (seconds < 120) return `${Math.max(0, Math.floor(seconds))} s`;
  if (seconds < 7200) return `${Math.floor(seconds / 60)} min`;
  if (seconds < 172800) return `${Math.floor(seconds / 3600)} h`;
  return plural(Math.floor(seconds / 86400), "day");
}

/**
 * Formats a lease id in hexadecimal, as in the keys of locks.
 * @param {string} id
 * @returns {string}
 */
export function leaseId(id) {
  return BigInt(id).toString(16);
}

// Sends requests with the user's token. The gateway's 64-bit integers are strings, and stay strings here.

/** How long a request may take. The node gives up earlier if it has no leader. */
const TIMEOUT_MS = 20_000;

const TOKEN = "quorate-token";

/** gRPC status codes, and one for a request that got no response. */
export const Code = { DISCONNECTED: -1, PERMISSION_DENIED: 7, OUT_OF_RANGE: 11, UNAVAILABLE: 14 };

export class ApiError extends Error {
  /**
   * @param {number} code
   * @param {string} message
   */
  constructor(code, message) {
    super(message);
    this.code = code;
  }
}

/** @type {(error: unknown, code: number) => boolean} */
export const hasCode = (error, code) => error instanceof ApiError && error.code === code;

/** @type {(error: unknown) => boolean} */
export const isOutage = (error) => hasCode(error, Code.DISCONNECTED) || hasCode(error, Code.UNAVAILABLE);

/**
 * Returns an error as a sentence.
 * @param {unknown} error
 * @returns {string}
 */
export function explain(error) {
  const text = (error instanceof Error ? error.message : String(error)).replace(
    /^(etcdserver|quorate): /,
    "",
  );
  return text.charAt(0).toUpperCase() + text.slice(1) + (text.endsWith(".") ? "" : ".");
}

/** The token lasts as long as the tab. The password is never stored. */
export const token = {
  get: () => sessionStorage.getItem(TOKEN),
  /** @param {string | null} value */
  set: (value) => (value ? sessionStorage.setItem(TOKEN, value) : sessionStorage.removeItem(TOKEN)),
};

/** @type {() => Promise<void>} */
let logIn = () => Promise.reject(new Error("A login is required."));

/** @param {() => Promise<void>} handler Resolves once there is a new token. */
export function onLoginRequired(handler) {
  logIn = handler;
}

/** @type {() => ApiError} */
export const disconnected = () => new ApiError(Code.DISCONNECTED, "The node does not respond.");

/**
 * Sends a POST, or a GET if there is no body. Throws an `ApiError` unless the status is 200.
 * @param {string} path
 * @param {string | undefined} body
 * @param {AbortSignal} signal
 * @param {Record<string, string>} [more] Further headers.
 * @returns {Promise<Response>}
 */
export async function send(path, body, signal, more) {
  const authorization = token.get();
  const headers = authorization ? { ...more, authorization } : more;
  const response = await fetch(path, { method: body ? "POST" : "GET", headers, body, signal }).catch(() => {
    throw disconnected();
  });
  if (response.ok) return response;
  // A proxy's error page is not JSON.
  const failure = await response.json().catch(() => null);
  const error = failure?.error?.message ? failure.error : failure;
  if (!error?.message) throw new ApiError(Code.DISCONNECTED, `The response has status ${response.status}.`);
  throw new ApiError(error.code ?? error.grpc_code, error.message);
}

/**
 * Makes a call. If the token is missing or has expired, waits for a login and calls again, which is safe
 * because the refused call had no effect.
 * @template T
 * @param {string} path
 * @param {object} [request]
 * @returns {Promise<T>}
 */
export async function call(path, request) {
  for (;;) {
    const used = token.get();
    try {
      const response = await send(path, JSON.stringify(request), AbortSignal.timeout(TIMEOUT_MS));
      return await response.json();
    } catch (error) {
      if (!(error instanceof ApiError)) throw disconnected();
      if (!/^etcdserver: (invalid auth token|user name is empty)$/.test(error.message)) throw error;
      if (token.get() === used) await logIn();
    }
  }
}

// Waits for keys to change.

import { disconnected, send } from "./api.js";
import { toRequest } from "./spans.js";

/** @import { Span } from "./spans.js" */

/**
 * Watches spans over one connection, calls `load` once no change can be missed, and resolves after the first
 * change or when the signal aborts. Ending there keeps a busy range from flooding the browser.
 * @param {Span[]} spans
 * @param {() => Promise<void>} load
 * @param {AbortSignal} signal
 * @returns {Promise<void>} Rejects if the watch cannot be created.
 */
export async function untilChanged(spans, load, signal) {
  const finished = new AbortController();
  const body = spans.map((span) => JSON.stringify({ create_request: toRequest(span) })).join("\n");
  try {
    const response = await send("/v3/watch", body, AbortSignal.any([signal, finished.signal]));
    let waiting = spans.length;
    for await (const line of lines(response)) {
      const { result } = JSON.parse(line);
      if (!result || result.canceled) break;
      if (result.events) return waiting ? await load() : undefined;
      if (result.created && --waiting === 0) await load();
    }
    if (waiting) throw disconnected();
  } finally {
    finished.abort();
  }
}

/**
 * Yields the lines of a response until it ends or breaks off.
 * @param {Response} response
 * @returns {AsyncGenerator<string>}
 */
async function* lines(response) {
  const reader = response.body?.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (;;) {
    const chunk = await reader?.read().catch(() => null);
    if (!chunk || chunk.done) return;
    const complete = (rest + chunk.value).split("\n");
    rest = complete.pop() ?? "";
    yield* complete;
  }
}

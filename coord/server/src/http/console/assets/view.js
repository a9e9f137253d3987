// The lifetime of a page: keeps its data current, runs its actions and shows their errors.

import { explain, isOutage } from "./api.js";
import { fromEscaped } from "./bytes.js";
import { cluster } from "./cluster.js";
import { h, update } from "./dom.js";
import { sleep, untilVisible } from "./timing.js";
import { untilChanged } from "./watch.js";
import { notice } from "./widgets.js";

/** @import { Bytes } from "./bytes.js" */
/** @import { Child } from "./dom.js" */
/** @import { Span } from "./spans.js" */

/** How long a watch is trusted. A connection can die silently, and permissions can change. */
const WATCH_MS = 30_000;

export class View {
  #closed = new AbortController();
  #problems = h("div", { role: "alert", class: "stack" });
  #outcome = h("div", { role: "status" });
  #busy = false;

  /**
   * @param {HTMLElement} root
   * @param {URLSearchParams} query
   */
  constructor(root, query) {
    this.root = root;
    this.query = query;
  }

  close() {
    this.#closed.abort();
  }

  get closed() {
    return this.#closed.signal.aborted;
  }

  /**
   * Returns a parameter of the page's address.
   * @param {string} name
   * @returns {Bytes}
   */
  parameter(name) {
    return fromEscaped(this.query.get(name) ?? "");
  }

  /**
   * @param {string} title
   * @param {Child} subtitle
   * @param {...Child} children
   */
  show(title, subtitle, ...children) {
    document.title = `${title} · quorate`;
    const heading = h("hgroup", {}, h("h1", {}, title), h("p", {}, subtitle));
    this.root.replaceChildren(
      h("div", { class: "stack" }, heading, this.#problems, this.#outcome, ...children),
    );
  }

  /**
   * Returns a function that fetches and renders. It shows errors instead of throwing them, and drops a result
   * that a later call has overtaken.
   * @template T
   * @template {unknown[]} A
   * @param {(...input: A) => Promise<T>} fetch
   * @param {(data: T) => void} render
   * @returns {(...input: A) => Promise<void>}
   */
  loader(fetch, render) {
    const problem = this.#problems.appendChild(h("div"));
    let [started, shown] = [0, 0];
    return async (...input) => {
      const turn = ++started;
      try {
        const data = await fetch(...input);
        if (turn < shown || this.closed) return;
        shown = turn;
        render(data);
        update(problem);
      } catch (error) {
        // The banner already reports an outage.
        const reported = isOutage(error) && cluster.state !== "connected";
        if (turn > shown) update(problem, !reported && notice("bad", explain(error)));
      }
    };
  }

  /**
   * Calls `load` repeatedly while the page is visible.
   * @param {number} milliseconds
   * @param {() => Promise<void>} load
   */
  async poll(milliseconds, load) {
    while (!this.closed) {
      await load();
      await sleep(milliseconds, this.#closed.signal);
      await untilVisible();
    }
  }

  /**
   * Calls `load` now and after keys have changed. Falls back to polling while there is no watch.
   * @param {() => Promise<Span[]>} spans
   * @param {() => Promise<void>} load
   */
  follow(spans, load) {
    this.poll(250, async () => {
      const ended = new AbortController();
      const signal = AbortSignal.any([this.#closed.signal, ended.signal]);
      const timer = setTimeout(() => ended.abort(), WATCH_MS);
      document.addEventListener("visibilitychange", () => ended.abort(), { signal });
      let rest = Promise.resolve();
      const timedLoad = async () => {
        const start = performance.now();
        await load();
        // A slow load is repeated less often, and a doubtful one without waiting for a change.
        const doubtful = this.#problems.textContent || cluster.state !== "connected";
        rest = sleep(doubtful ? 1000 : Math.min(3 * (performance.now() - start), 3000), this.#closed.signal);
        if (doubtful) ended.abort();
      };
      try {
        const watched = await spans();
        if (!watched.length) throw new Error("There is nothing to watch.");
        await untilChanged(watched, timedLoad, signal);
      } catch {
        // `load` reports the cause.
        if (!this.closed) await load();
        rest = sleep(1000, this.#closed.signal);
      }
      clearTimeout(timer);
      ended.abort();
      await rest;
    });
  }

  /**
   * Runs one action at a time, and shows the message that it returns or its error.
   * @param {() => Promise<string | undefined>} action
   */
  async act(action) {
    if (this.#busy) return;
    this.#busy = true;
    this.root.setAttribute("aria-busy", "true");
    update(this.#outcome);
    try {
      const message = await action();
      update(this.#outcome, message && notice("good", message));
    } catch (error) {
      const doubt = isOutage(error) && " The change may or may not have been made.";
      update(this.#outcome, notice("bad", explain(error), doubt));
    }
    this.#outcome.firstElementChild?.scrollIntoView({ block: "nearest" });
    this.root.removeAttribute("aria-busy");
    this.#busy = false;
  }
}

/**
 * Returns a container for content that is not loaded yet.
 * @returns {HTMLElement}
 */
export function placeholder() {
  return h("div", { class: "stack" }, h("p", { class: "loading" }, "Loading…"));
}

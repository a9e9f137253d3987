// Runs `quorate dev` on loopback, and calls its gateway.

import { spawn } from "node:child_process";
import { randomInt } from "node:crypto";
import { once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";

/** How long any condition may take. It only matters if a test fails. */
export const DEADLINE_MS = 90_000;

/** @type {(bytes: string | Buffer) => string} */
export const base64 = (bytes) => Buffer.from(bytes).toString("base64");

/**
 * Retries until `attempt` does not throw.
 * @template T
 * @param {() => Promise<T>} attempt
 * @returns {Promise<T>}
 */
export async function eventually(attempt) {
  for (const deadline = Date.now() + DEADLINE_MS; ; await sleep(50)) {
    try {
      return await attempt();
    } catch (error) {
      if (Date.now() > deadline) throw error;
    }
  }
}

export class Cluster {
  directory = mkdtempSync(join(tmpdir(), "quorate-console-"));
  port = 0;
  token = "";
  output = "";
  /** @type {import("node:child_process").ChildProcess | null} */
  process = null;
  /** @type {Set<number>} The process ids of paused nodes. */
  paused = new Set();

  /** @param {number} nodes */
  constructor(nodes) {
    this.nodes = nodes;
  }

  /** Starts a new cluster, at other ports if the first choice is taken. */
  async create() {
    for (let attempt = 0; attempt < 10; attempt++) {
      this.port = randomInt(10_000, 30_000);
      rmSync(this.directory, { recursive: true, force: true });
      if (await this.start()) return;
    }
    throw new Error(`quorate dev does not start:\n${this.output}`);
  }

  /** @returns {Promise<boolean>} False if the command exited. */
  async start() {
    const flags = ["--nodes", `${this.nodes}`, "--data", this.directory, "--base-port", `${this.port}`];
    const child = spawn(process.env.QUORATE ?? "quorate", ["dev", ...flags]);
    this.process = child;
    this.output = "";
    for (const stream of [child.stdout, child.stderr]) {
      stream.on("data", (data) => {
        this.output += data;
      });
    }
    return eventually(async () => {
      if (child.exitCode !== null) return false;
      for (let id = 1; id <= this.nodes; id++) {
        this.pid(id);
        if (!(await fetch(`${this.url(id)}/health`)).ok) throw new Error(`node ${id} is not healthy`);
      }
      return true;
    });
  }

  async stop() {
    this.resume();
    if (this.process?.exitCode === null && this.process.kill()) await once(this.process, "exit");
    this.process = null;
  }

  async destroy() {
    await this.stop();
    rmSync(this.directory, { recursive: true, force: true });
  }

  /** @type {(id: number) => string} */
  url = (id) => `http://127.0.0.1:${this.port + 10 * (id - 1)}`;

  /**
   * Reads a node's process id from the table that `quorate dev` prints.
   * @param {number} id
   * @returns {number}
   */
  pid(id) {
    const match = new RegExp(`^ *${id} +(\\d+) `, "m").exec(this.output);
    if (!match) throw new Error(`no process id for node ${id} in:\n${this.output}`);
    return Number(match[1]);
  }

  /** @param {number} id */
  pause(id) {
    this.paused.add(this.pid(id));
    process.kill(this.pid(id), "SIGSTOP");
  }

  resume() {
    for (const pid of this.paused) process.kill(pid, "SIGCONT");
    this.paused.clear();
  }

  /**
   * Calls the gateway. Retries while the cluster is unavailable, as during an election on a busy machine.
   * @template T
   * @param {string} path
   * @param {object} request
   * @param {number} id
   * @returns {Promise<T>}
   */
  async call(path, request, id = 1) {
    const headers = this.token ? { authorization: this.token } : undefined;
    let attempts = 0;
    const response = await eventually(async () => {
      const body = JSON.stringify(request);
      attempts += 1;
      const response = await fetch(`${this.url(id)}/v3/${path}`, { method: "POST", headers, body });
      if (response.status === 503) throw new Error(`${path}: ${await response.text()}`);
      return response;
    });
    const text = await response.text();
    // An earlier attempt may have taken effect.
    const repeated = attempts > 1 && /already exists|user name is empty/.test(text);
    if (!response.ok && !repeated) throw new Error(`${path}: ${text}`);
    return JSON.parse(text);
  }

  /** @type {(key: string | Buffer, value: string | Buffer, lease?: string) => Promise<unknown>} */
  put = (key, value, lease) => this.call("kv/put", { key: base64(key), value: base64(value), lease });

  /**
   * @param {string | Buffer} key
   * @returns {Promise<{ value?: string, lease?: string } | undefined>}
   */
  async get(key) {
    /** @type {{ kvs?: { value?: string, lease?: string }[] }} */
    const { kvs } = await this.call("kv/range", { key: base64(key) });
    return kvs?.[0];
  }

  /**
   * Runs operations on queues and streams in one transaction.
   * @param {...object} operations
   */
  async execute(...operations) {
    /** @type {{ succeeded?: boolean }} */
    const response = await this.call("messaging/execute", { operations });
    if (!response.succeeded) throw new Error(JSON.stringify(response));
  }
}

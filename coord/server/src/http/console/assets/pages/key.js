// Shows, edits, creates and deletes one key. Every change is a compare-and-swap.

import { mayWrite, refreshAccess } from "../access.js";
import { fromEscaped, toEscaped, toPlainText } from "../bytes.js";
import { confirmed } from "../dialog.js";
import { h, update } from "../dom.js";
import { Editor } from "../editor.js";
import { count, leaseId, size } from "../format.js";
import { readHistory } from "../history.js";
import { isLeaving } from "../login.js";
import { ofKey } from "../spans.js";
import { compareAndSwap, get } from "../store.js";
import { placeholder } from "../view.js";
import { address, button, card, code, expandable, muted, notice, row, statistic, table } from "../widgets.js";
import { breadcrumbs } from "./keys.js";

/** @import { Bytes } from "../bytes.js" */
/** @import { Child } from "../dom.js" */
/** @import { History } from "../history.js" */
/** @import { Entry } from "../store.js" */
/** @import { View } from "../view.js" */

/** The number of versions that are loaded at a time. */
const HISTORY_STEP = 10;

/** @type {Map<Bytes, { editor: Editor, base: string | undefined }>} Unsaved edits, which survive navigation. */
const drafts = new Map();

addEventListener("beforeunload", (event) => {
  if (drafts.size && !isLeaving) event.preventDefault();
});

/** @param {View} view */
export function keyPage(view) {
  const key = view.parameter("key");
  if (key) new KeyPage(view, key).open();
  else newKeyPage(view, view.parameter("prefix"));
}

/**
 * @param {View} view
 * @param {Bytes} prefix
 */
function newKeyPage(view, prefix) {
  const name = h("input", { class: "code", spellcheck: "false" });
  name.value = toEscaped(prefix);
  const editor = new Editor();
  const create = async () => {
    const key = fromEscaped(name.value);
    if (!key) throw new Error("Enter a key.");
    if (!(await compareAndSwap(key, undefined, editor.value))) throw new Error("This key already exists.");
    if (!view.closed) location.hash = address("key", { key });
    return undefined;
  };
  const actions = row(button("Create", () => view.act(create), { class: "primary" }));
  const form = h("div", { class: "card stack padded" }, h("label", {}, "Key", name), editor.element, actions);
  view.show("New key", breadcrumbs(prefix), form);
  name.focus();
}

class KeyPage {
  /** @type {Entry | null} The latest version. */
  current = null;
  /** @type {Entry[]} */
  versions = [];
  depth = HISTORY_STEP;
  facts = placeholder();
  conflict = h("div", { role: "alert" });
  actions = row();
  history = h("div");

  /**
   * @param {View} view
   * @param {Bytes} key
   */
  constructor(view, key) {
    this.view = view;
    this.key = key;
    /** The editor, and the mod revision that its content is based on. */
    this.draft = drafts.get(key) ?? { editor: new Editor(), base: undefined };
    this.draft.editor.onEdit = () => this.edited();
    this.form = card(
      "Value",
      h("div", { class: "stack padded" }, this.conflict, this.draft.editor.element, this.actions),
    );
    this.form.hidden = true;
    this.load = view.loader(
      async () => (await Promise.all([get(key), refreshAccess()]))[0],
      (entry) => this.received(entry),
    );
    this.loadHistory = view.loader(
      async () => this.current && readHistory(this.current, this.depth, this.versions),
      (history) => update(this.history, history && this.historyCard(history)),
    );
  }

  open() {
    const { view, key } = this;
    view.show(toEscaped(key), breadcrumbs(key), this.facts, this.form, this.history);
    view.follow(async () => [ofKey(key)], this.load);
  }

  /** @param {Entry | null} entry */
  received(entry) {
    this.current = entry;
    this.form.hidden = false;
    if (!drafts.has(this.key) && entry?.modified !== this.draft.base) this.reset();
    this.render();
    this.loadHistory();
  }

  edited() {
    drafts.set(this.key, this.draft);
    this.render();
  }

  /** Replaces the edit with the latest version. */
  reset() {
    drafts.delete(this.key);
    this.draft.base = this.current?.modified;
    this.draft.editor.value = this.current?.value ?? "";
    this.render();
  }

  render() {
    const { view, current } = this;
    const dirty = drafts.has(this.key);
    const outdated = current?.modified !== this.draft.base;
    update(
      this.facts,
      current ? facts(current) : notice("info", "This key does not exist. Saving creates it."),
    );
    update(this.conflict, outdated && conflict(current));
    if (!mayWrite(this.key)) return update(this.actions, muted("Your roles do not let you change this key."));
    update(
      this.actions,
      button("Save", () => view.act(() => this.save(this.draft.base)), { class: "primary" }),
      outdated && button("Overwrite…", () => view.act(() => this.overwrite())),
      dirty && button("Discard my edit", () => this.reset()),
      dirty && muted("Not saved"),
      current && button("Delete…", () => view.act(() => this.remove(current)), { class: "danger end" }),
    );
  }

  /**
   * @param {string | undefined} expected The mod revision.
   * @returns {Promise<string>}
   */
  async save(expected) {
    const { value } = this.draft.editor;
    const revision = await compareAndSwap(this.key, expected, value);
    if (revision) {
      // Anything typed during the request remains an edit, now of the saved version.
      this.draft.base = revision;
      if (this.draft.editor.holds(value)) drafts.delete(this.key);
    }
    await this.load();
    if (!revision)
      throw new Error("Not saved, because the key has changed. Your edit is still in the editor.");
    return `Saved at revision ${count(revision)}.`;
  }

  /** @returns {Promise<string | undefined>} */
  async overwrite() {
    const seen = this.current?.modified;
    const consequence = " was changed by someone else. Your edit replaces that change.";
    const agreed = await confirmed("Overwrite the newer version?", "Overwrite", code(this.key), consequence);
    return agreed ? this.save(seen) : undefined;
  }

  /**
   * @param {Entry} seen
   * @returns {Promise<string | undefined>}
   */
  async remove(seen) {
    if (!(await confirmed("Delete this key?", "Delete", code(this.key), " will be deleted.")))
      return undefined;
    const revision = await compareAndSwap(this.key, seen.modified, null);
    if (revision) drafts.delete(this.key);
    await this.load();
    if (!revision) throw new Error("Not deleted, because the key has changed.");
    return `Deleted at revision ${count(revision)}.`;
  }

  /**
   * @param {History} history
   * @returns {HTMLElement}
   */
  historyCard({ versions, end }) {
    this.versions = versions;
    const rows = versions.map((entry, index) => [
      count(entry.version),
      count(entry.modified),
      expandable(entry.value),
      size(entry.value.length),
      index ? mayWrite(this.key) && button("Copy to editor", () => this.copy(entry)) : muted("Current"),
    ]);
    const older = () => {
      this.depth += HISTORY_STEP;
      this.loadHistory();
    };
    return card(
      "History",
      table(["Version", "Revision", "Value", ">Size", ">Action"], rows),
      end === "limit" && h("p", { class: "footnote" }, button("Show older versions", older)),
      end === "compacted" && h("p", { class: "footnote" }, "Older versions have been compacted."),
    );
  }

  /** @param {Entry} entry */
  async copy(entry) {
    const unsaved = drafts.has(this.key);
    if (unsaved && !(await confirmed("Replace your edit?", "Replace", "It has not been saved."))) return;
    this.draft.editor.value = entry.value;
    this.draft.editor.focus();
    this.edited();
  }
}

/**
 * @param {Entry} entry
 * @returns {HTMLElement}
 */
function facts(entry) {
  return h(
    "div",
    { class: "columns four" },
    statistic("Version", count(entry.version)),
    statistic("Mod revision", count(entry.modified), `Created at ${count(entry.created)}`),
    statistic("Size", size(entry.value.length)),
    statistic("Lease", entry.lease ? h("code", {}, leaseId(entry.lease)) : "None"),
  );
}

/**
 * @param {Entry | null} current
 * @returns {Child}
 */
function conflict(current) {
  if (!current) return notice("warn", "This key was deleted while you were editing it.");
  return notice(
    "warn",
    `This key changed while you were editing it. Its value at revision ${count(current.modified)} is:`,
    h("pre", { tabindex: 0 }, toPlainText(current.value) ?? toEscaped(current.value)),
  );
}

// A field that edits a value as text or, if it is binary, with escapes.

import { explain } from "./api.js";
import { fromEscaped, fromText, toEscaped, toPlainText } from "./bytes.js";
import { h } from "./dom.js";

/** @import { Bytes } from "./bytes.js" */

export class Editor {
  #text = h("textarea", { "aria-label": "Value", rows: 10, spellcheck: "false" });
  #escaped = h("input", { type: "checkbox" });
  element = h(
    "div",
    { class: "stack" },
    this.#text,
    h(
      "label",
      { class: "row muted" },
      this.#escaped,
      "Binary: write \\xNN for a byte and \\\\ for a backslash",
    ),
  );

  /** Called when the user changes the value. */
  onEdit = () => {};

  constructor() {
    this.#text.oninput = () => this.onEdit();
    this.#escaped.onchange = () => {
      this.#escaped.setCustomValidity("");
      try {
        this.#convert();
      } catch (error) {
        this.#escaped.checked = true;
        this.#escaped.setCustomValidity(explain(error));
        this.#escaped.reportValidity();
      }
    };
  }

  #convert() {
    const { value } = this.#text;
    const converted = this.#escaped.checked ? toEscaped(fromText(value)) : toPlainText(fromEscaped(value));
    if (converted === null) throw new Error("This value has bytes that plain text cannot show.");
    this.#text.value = converted;
  }

  /** @returns {Bytes} Throws if an escape is invalid. */
  get value() {
    return (this.#escaped.checked ? fromEscaped : fromText)(this.#text.value);
  }

  /** @param {Bytes} bytes */
  set value(bytes) {
    const text = toPlainText(bytes);
    this.#escaped.checked = text === null;
    this.#text.value = text ?? toEscaped(bytes);
  }

  /**
   * @param {Bytes} bytes
   * @returns {boolean}
   */
  holds(bytes) {
    try {
      return this.value === bytes;
    } catch {
      return false;
    }
  }

  focus() {
    this.#text.focus();
  }
}

// Modal dialogs.

import { h } from "./dom.js";
import { button } from "./widgets.js";

/** @import { Child } from "./dom.js" */

/**
 * Opens a dialog, which removes itself when it closes.
 * @param {string} title
 * @param {...Child} children
 * @returns {HTMLDialogElement}
 */
export function openDialog(title, ...children) {
  const dialog = h("dialog", { "aria-label": title }, h("h2", {}, title), ...children);
  dialog.addEventListener("close", () => dialog.remove());
  document.body.append(dialog);
  dialog.showModal();
  return dialog;
}

/**
 * Asks before a destructive action. Cancel has the focus, so that a stray Enter is harmless.
 * @param {string} title
 * @param {string} verb The label of the button that confirms.
 * @param {...Child} consequences
 * @returns {Promise<boolean>}
 */
export function confirmed(title, verb, ...consequences) {
  const dialog = openDialog(
    title,
    h("p", {}, ...consequences),
    h(
      "div",
      { class: "row actions" },
      button("Cancel", () => dialog.close(), { autofocus: true }),
      button(verb, () => dialog.close("confirmed"), { class: "primary danger" }),
    ),
  );
  return new Promise((resolve) => {
    dialog.addEventListener("close", () => resolve(dialog.returnValue === "confirmed"));
  });
}

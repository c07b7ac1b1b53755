// The dialog that asks before an action. Only the user's own choice drops what the user has typed.

import { button, fill, h, problem } from "./dom.js";

/** @typedef {() => Promise<void>} Action */

/** A reason against an action, which the user may overrule. */
export class Objection extends Error {
  /** @param {string} message @param {string} verb @param {Action} overrule @param {Content[]} details */
  constructor(message, verb, overrule, ...details) {
    super(message);
    this.verb = verb;
    this.overrule = overrule;
    this.details = details;
  }
}

/**
 * The dialog stays open if the action fails, and shows why. The returned signal fires when it closes.
 * @param {{ title: string, verb: string, tone?: string, act: Action }} action @param {Content[]} children
 */
export function ask({ title, verb, tone = "primary", act }, ...children) {
  const fault = h("div", "fault stack");
  const submit = h("button", tone, verb);
  const cancel = button("Cancel", () => dialog.close());
  const form = h("form", "stack", h("h2", "", title), ...children, fault, h("div", "row end", cancel, submit));
  const dialog = h("dialog", { ariaLabel: title }, form);
  let hasInput = false;
  /** A difference to another value helps while the user edits. Any other report is about the earlier input. */
  let hasDetails = false;

  /** @param {unknown} error */
  const report = (error) => {
    hasDetails = error instanceof Objection && error.details.length > 0;
    if (!(error instanceof Objection)) return fill(fault, problem(error));
    const overrule = button(error.verb, () => run(error.overrule), "danger");
    fill(fault, problem(error), ...error.details, h("div", "row", overrule));
    overrule.scrollIntoView({ block: "nearest" });
  };
  /** @param {Action} action */
  const run = async (action) => {
    fill(fault);
    submit.disabled = true;
    await action().then(() => dialog.close(), report);
    submit.disabled = false;
  };
  /** @param {Event} event */
  const leave = (event) => {
    event.preventDefault();
    if (hasInput) report(new Objection("You have unsaved changes.", "Discard changes", async () => {}));
    else dialog.close();
  };

  form.oninput = () => {
    hasInput = true;
    if (!hasDetails) fill(fault);
  };
  form.onsubmit = (event) => {
    event.preventDefault();
    run(act);
  };
  const open = new AbortController();
  dialog.oncancel = leave;
  // A browser ignores the objection to a second cancel event, so the key must not cause one.
  addEventListener("keydown", (event) => event.key === "Escape" && leave(event), { signal: open.signal });
  addEventListener("beforeunload", (event) => hasInput && event.preventDefault(), { signal: open.signal });
  dialog.onclose = () => {
    open.abort();
    dialog.remove();
  };
  document.body.append(dialog);
  dialog.showModal();
  (form.querySelector("input") ?? form.querySelector("textarea") ?? cancel).focus();
  return open.signal;
}

/** Reports the result of an action. @param {string} title @param {Content[]} children */
export function tell(title, ...children) {
  const close = button("Close", () => dialog.close(), "primary");
  const content = h("div", "stack", h("h2", "", title), ...children, h("div", "row end", close));
  const dialog = h("dialog", { ariaLabel: title, onclose: () => dialog.remove() }, content);
  dialog.oncancel = () => dialog.close();
  document.body.append(dialog);
  dialog.showModal();
}

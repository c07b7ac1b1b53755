// The forms of a value: a Kubernetes object, JSON, text and hex.

import { toArray, toHex, toText } from "./bytes.js";
import { button, choice, download, fill, h, note } from "./dom.js";
import { indent, isJson, JSON_TOKEN } from "./json.js";

/** @typedef {{ name: string, text: () => string, draw?: () => HTMLElement }} Form */

/** Longer texts are shown on request, and without colours. */
const SHORT_CHARACTERS = 100_000;

/** The forms that a value has, the most readable first. @param {Bytes} value @returns {Form[]} */
function formsOf(value) {
  const text = toText(value);
  /** @type {Form[]} */
  const forms = [];
  if (text !== undefined && isJson(text))
    forms.push({ name: "JSON", text: () => indent(text), draw: () => coloured(indent(text)) });
  if (text !== undefined) forms.push({ name: "Text", text: () => text });
  return [...forms, { name: "Hex", text: () => hexDump(value) }];
}

/**
 * @param {Bytes} value @param {{ name: string }} wanted The form that the user has chosen last.
 * @param {Decoded} [object] The value as a Kubernetes object.
 */
export function valueView(value, wanted, object = {}) {
  if (!value) return note("The value is empty.");
  const [forms, body, { yaml }] = [formsOf(value), h("div"), object];
  if (yaml) forms.unshift({ name: "YAML", text: () => yaml });
  const show = (/** @type {string} */ name) => {
    const form = forms.find((one) => one.name === name) ?? forms[0];
    wanted.name = name;
    fill(body, form.draw?.() ?? plain(form.text()));
  };
  const names = forms.map(({ name }) => name);
  const save = button("Download", () => download("value", [toArray(value)]));
  const tools = [choice(names, show, wanted.name), h("span", "grow"), save];
  return h("div", "stack", h("div", "row", ...tools), flawOf(object), body);
}

/** @param {Decoded} object */
export function flawOf({ yaml, note: reason }) {
  const verdict = yaml ? "This is not the exact object" : "This object cannot be decoded";
  return reason && h("p", "note warn", `${verdict}: ${reason}`);
}

/** Two values as texts, in the best form that shows their difference. @param {Bytes} old @param {Bytes} fresh @returns {[string, string]} */
export function comparable(old, fresh) {
  const others = formsOf(fresh);
  for (const form of old === fresh ? [] : formsOf(old)) {
    const [before, after] = [form.text(), others.find(({ name }) => name === form.name)?.text()];
    if (after !== undefined && before !== after) return [before, after];
  }
  return ["", ""];
}

/** @param {string} text */
function plain(text) {
  const view = h("pre", "code", text.slice(0, SHORT_CHARACTERS));
  if (text.length > SHORT_CHARACTERS) view.append(button("Show the rest", () => fill(view, text), "more"));
  return view;
}

/** @param {string} json */
function coloured(json) {
  if (json.length > SHORT_CHARACTERS) return plain(json);
  const view = h("pre", "code");
  let end = 0;
  for (const { 0: token, index } of json.matchAll(JSON_TOKEN)) {
    if (!/^["\w-]/.test(token)) continue;
    const kind = json[index + token.length] === ":" ? "label" : token.startsWith('"') ? "string" : "literal";
    view.append(json.slice(end, index), h("span", kind, token));
    end = index + token.length;
  }
  view.append(json.slice(end));
  return view;
}

/** @param {Bytes} value */
function hexDump(value) {
  const lines = [];
  for (let at = 0; at < value.length; at += 16) {
    const bytes = value.slice(at, at + 16);
    lines.push(`${at.toString(16).padStart(8, "0")}  ${toHex(bytes).padEnd(47)}  ${bytes.replace(/[^ -~]/g, ".")}`);
  }
  return lines.join("\n");
}

// The dialogs that write. Each write is a compare-and-swap: it fails if the key differs from the one that was shown.

import { call } from "./api.js";
import { fromHex, fromText, quote, toHex, toText, unquote } from "./bytes.js";
import { ask, h, note } from "./dom.js";
import { count, number } from "./format.js";

/** @param {Bytes} key @param {KeyValue | undefined} seen @param {object} operation */
async function swap(key, seen, operation) {
  const compare = { key: btoa(key), target: "MOD", result: "EQUAL", mod_revision: seen?.mod_revision ?? "0" };
  const { succeeded } = await call("kv/txn", { compare: [compare], success: [operation] });
  const cause = seen ? "Another client has changed this key meanwhile." : "This key exists already.";
  if (!succeeded) throw new Error(`${cause} Nothing was written.`);
}

/** The key keeps its lease. @param {Bytes} key @param {KeyValue | undefined} seen @param {Bytes} value */
function put(key, seen, value) {
  return swap(key, seen, { request_put: { key: btoa(key), value: btoa(value), lease: seen?.lease } });
}

/** A field for any bytes. Browsers change the line ends of text, so a carriage return needs hex, too. @param {Bytes} value */
function valueField(value) {
  const textOf = (/** @type {Bytes} */ bytes) => (bytes.includes("\r") ? undefined : toText(bytes));
  const text = textOf(value);
  const area = h("textarea", { value: text ?? toHex(value), rows: 14, spellcheck: false });
  const hex = h("input", { type: "checkbox", checked: text === undefined });
  hex.onchange = () => {
    let converted;
    try {
      converted = hex.checked ? toHex(fromText(area.value)) : textOf(fromHex(area.value));
    } catch {
      // Saving reports invalid hex.
    }
    if (converted === undefined) hex.checked = true;
    else area.value = converted;
  };
  const element = h("div", "stack", h("label", "", "Value", area), h("label", "row", hex, "Hex"));
  return { element, area, read: () => (hex.checked ? fromHex(area.value) : fromText(area.value)) };
}

/** @param {KeyValue} pair */
function subject(pair) {
  const key = atob(pair.key);
  const warning = "This goes past the API server of Kubernetes, and past all its checks.";
  return [h("p", "mono", quote(key)), key.startsWith("/registry/") && h("p", "note warn", warning)];
}

/** @param {Bytes} prefix @param {(key: Bytes) => void} done */
export function create(prefix, done) {
  const name = h("input", { className: "mono", value: quote(prefix), required: true, spellcheck: false });
  const value = valueField("");
  const act = async () => {
    const key = unquote(name.value);
    await put(key, undefined, value.read());
    done(key);
  };
  ask({ title: "New key", verb: "Create", act }, h("label", "", "Key", name), value.element);
}

/** @param {KeyValue} pair @param {() => void} done */
export function edit(pair, done) {
  const value = valueField(atob(pair.value ?? ""));
  const act = async () => put(atob(pair.key), pair, value.read()).finally(done);
  ask({ title: "Edit the value", verb: "Save", act }, ...subject(pair), value.element);
  value.area.focus();
}

/** @param {KeyValue} pair @param {() => void} done */
export function remove(pair, done) {
  const act = () => swap(atob(pair.key), pair, { request_delete_range: { key: pair.key } }).finally(done);
  const hint = note("Its history keeps the value until the next compaction.");
  ask({ title: "Delete this key?", verb: "Delete", tone: "danger", act }, ...subject(pair), hint);
}

/** @param {KeyValue} old @param {KeyValue | undefined} present @param {() => void} done */
export function putBack(old, present, done) {
  const act = () => put(atob(old.key), present, atob(old.value ?? "")).finally(done);
  const lease = present?.lease ? "The key keeps its lease." : "The key will have no lease.";
  const hint = note(`The value of revision ${count(number(old.mod_revision))} becomes a new version. ${lease}`);
  ask({ title: "Put this version back?", verb: "Put back", act }, ...subject(old), hint);
}

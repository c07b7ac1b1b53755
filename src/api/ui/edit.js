// The dialogs that write. Each write is a compare-and-swap: it fails if the key differs from the one that was shown.

import { call } from "./api.js";
import { quote, toText, unquote } from "./bytes.js";
import { ask, Objection } from "./dialog.js";
import { diffView } from "./diff.js";
import { h, note } from "./dom.js";
import { jsonTest, valueField } from "./field.js";
import { isJson } from "./json.js";
import { refuseObjects } from "./kubernetes.js";
import { comparable } from "./value.js";

/** The key is not the one that the user has seen. */
class Conflict extends Error {
  /** @param {KeyValue | undefined} seen @param {KeyValue | undefined} present */
  constructor(seen, present) {
    const cause = `Another client has ${present ? "changed" : "deleted"} this key since you opened it.`;
    super(`${seen ? cause : "This key already exists."} Nothing was written.`);
    this.present = present;
  }
}

/** @param {Bytes} key @param {KeyValue | undefined} seen @param {object} operation */
async function swap(key, seen, operation, value = "") {
  await refuseObjects([{ key, value }]);
  const compare = { key: btoa(key), target: "MOD", result: "EQUAL", mod_revision: seen?.mod_revision ?? "0" };
  const failure = [{ request_range: { key: btoa(key) } }];
  const { succeeded, responses } = await call("kv/txn", { compare: [compare], success: [operation], failure });
  if (!succeeded) throw new Conflict(seen, responses?.[0].response_range?.kvs?.[0]);
}

/** The key keeps its lease. @param {Bytes} key @param {KeyValue | undefined} seen @param {Bytes} value */
function put(key, seen, value) {
  return swap(key, seen, { request_put: { key: btoa(key), value: btoa(value), lease: seen?.lease } }, value);
}

/** @param {Bytes} bytes */
const holdsJson = (bytes) => isJson(toText(bytes) ?? "");

/** @param {KeyValue} theirs @param {Bytes} own */
function difference(theirs, own) {
  const value = atob(theirs.value ?? "");
  if (value === own) return [note("The current value is identical to yours.")];
  return [note("Overwriting removes lines marked - and adds lines marked +."), diffView(...comparable(value, own))];
}

/** @param {KeyValue} pair */
const subject = (pair) => h("p", "mono", quote(atob(pair.key)));

/** @param {Bytes} prefix @param {(key: Bytes) => void} done */
export function create(prefix, done) {
  const name = h("input", { className: "mono", value: quote(prefix), required: true, spellcheck: false });
  const value = valueField("");
  /** @param {Bytes} [accepted] A value that the user wants although it is no JSON. @returns {Promise<void>} */
  const save = async (accepted) => {
    const [key, fresh] = [unquote(name.value), value.read()];
    if (fresh !== accepted && jsonTest("")(toText(fresh) ?? "") && !holdsJson(fresh)) {
      throw new Objection("This value looks like JSON but is not valid.", "Save anyway", () => save(fresh));
    }
    await put(key, undefined, fresh);
    done(key);
  };
  ask({ title: "New key", verb: "Create", act: () => save() }, h("label", "", "Key", name), value.element);
}

/** @param {KeyValue} pair @param {() => void} done */
export function edit(pair, done) {
  const old = atob(pair.value ?? "");
  const value = valueField(old);
  /**
   * @param {KeyValue | undefined} seen @param {Bytes} [accepted] A value that the user wants although it is no JSON.
   * @returns {Promise<void>}
   */
  const save = async (seen, accepted) => {
    const fresh = value.read();
    if (fresh !== accepted && holdsJson(old) && !holdsJson(fresh)) {
      throw new Objection("The old value is valid JSON, but the new one is not.", "Save anyway", () =>
        save(seen, fresh),
      );
    }
    try {
      await put(atob(pair.key), seen, fresh);
    } catch (error) {
      if (!(error instanceof Conflict)) throw error;
      const { message, present } = error;
      const details = present ? difference(present, fresh) : [];
      throw new Objection(message, present ? "Overwrite" : "Recreate", () => save(present, fresh), ...details);
    } finally {
      done();
    }
  };
  const act = () => save(pair);
  ask({ title: "Edit value", verb: "Save", act }, subject(pair), value.element);
  value.area.focus();
}

/** @param {KeyValue} pair @param {() => void} done */
export function remove(pair, done) {
  const act = () => swap(atob(pair.key), pair, { request_delete_range: { key: pair.key } }).finally(done);
  const hint = note("The value remains in the key's history until the next compaction.");
  ask({ title: "Delete this key?", verb: "Delete", tone: "danger", act }, subject(pair), hint);
}

/** @param {KeyValue} old @param {KeyValue | undefined} present @param {() => void} done */
export function putBack(old, present, done) {
  const act = () => put(atob(old.key), present, atob(old.value ?? "")).finally(done);
  const lease = present?.lease ? "The key keeps its lease." : "The key will have no lease.";
  const hint = note(`The value from revision ${old.mod_revision} is written as a new version. ${lease}`);
  ask({ title: "Restore this version?", verb: "Restore", act }, subject(old), hint);
}

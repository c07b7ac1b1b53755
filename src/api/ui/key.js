// One key, with its value or its history.

import { range } from "./api.js";
import { quote } from "./bytes.js";
import { badge, button, choice, fill, h, note, patch, pause, problem, route } from "./dom.js";
import { edit, remove } from "./edit.js";
import { count, leaseId, number, size } from "./format.js";
import { historyView } from "./history.js";
import { decode, findRoot, isSigned, offerManifest } from "./kubernetes.js";
import { valueView } from "./value.js";

/** A key that changes all the time is read again at this interval. */
const READ_MS = 1000;

export class KeyView {
  end = new AbortController();
  #actions = h("div", "row");
  #facts = h("div", "", note("Loading…"));
  #body = h("div", "stack");
  /** Ends the work of the shown tab. */
  #tabEnd = new AbortController();
  #tab = "";
  /** The form in which the user wants to see the value. */
  #form = { name: "" };
  /** `null` before the first read, and `undefined` if the key does not exist. @type {KeyValue | undefined | null} */
  #pair = null;
  #isStale = false;
  #isWritable = false;
  /** Whether the key lies below the prefix of a Kubernetes API server. @type {boolean | undefined} */
  #hasRoot;

  /**
   * @param {Bytes} key @param {string} back The address without this key.
   * @param {(key: Bytes) => void} onWrite @param {Promise<boolean>} isWritable
   */
  constructor(key, back, onWrite, isWritable) {
    this.key = key;
    this.onWrite = onWrite;
    const tabs = choice(["Value", "History"], (tab) => {
      this.#tab = tab;
      this.#drawBody();
    });
    tabs.className = "tabs";
    const close = h("a", { href: back, className: "close", ariaLabel: "Close", title: "Close" }, "×");
    const title = h("div", "row title", h("h2", "mono grow", quote(key)), this.#actions, close);
    this.element = h("section", "card stack", title, this.#facts, tabs, this.#body);
    this.#keepFresh(isWritable);
  }

  /** @param {Bytes} [changed] Without a key, any may have changed. */
  notice(changed = this.key) {
    this.#isStale ||= changed === this.key;
  }

  /** @param {Promise<boolean>} isWritable */
  async #keepFresh(isWritable) {
    this.#isWritable = await isWritable;
    await this.#read();
    while (!this.end.signal.aborted) {
      if (this.#isStale) await this.#read();
      await pause(READ_MS);
    }
  }

  async #read() {
    this.#isStale = false;
    try {
      this.#hasRoot ??= (await findRoot([this.key])) !== undefined;
      const { kvs } = await range({ key: btoa(this.key) }, this.end.signal);
      const [old, pair] = [this.#pair, kvs?.[0]];
      patch(this.#facts, pair ? facts(pair) : note("This key does not exist."));
      if (old !== null && old?.mod_revision === pair?.mod_revision) return;
      this.#pair = pair;
      if (!old || !pair || isSigned(old) !== isSigned(pair)) this.#drawActions();
      // A history stays as it is while the user reads it.
      if (old === null || this.#tab === "Value") this.#drawBody();
      else if (!this.#body.querySelector(".newer")) {
        this.#body.prepend(button("The key has changed. Show latest versions", () => this.#drawBody(), "newer"));
      }
    } catch (error) {
      patch(this.#facts, problem(error));
    }
  }

  #written = async () => {
    await this.#read();
    this.#drawBody();
    this.onWrite(this.key);
  };

  /** @param {KeyValue} pair */
  #isObject = (pair) => this.#hasRoot || isSigned(pair);

  #drawActions() {
    const withPair = (/** @type {typeof edit} */ act) => () => this.#pair && act(this.#pair, this.#written);
    const buttons = [button("Edit", withPair(edit)), button("Delete", withPair(remove), "bad")];
    if (!this.#pair) fill(this.#actions);
    else if (this.#isObject(this.#pair))
      fill(this.#actions, badge("change with kubectl"), button("Download manifest", withPair(offerManifest)));
    else fill(this.#actions, ...(this.#isWritable ? buttons : [badge("read only")]));
  }

  #drawBody() {
    const pair = this.#pair;
    if (pair === null) return;
    this.#tabEnd.abort();
    this.#tabEnd = new AbortController();
    const signal = AbortSignal.any([this.end.signal, this.#tabEnd.signal]);
    const onWrite = this.#isWritable ? this.#written : undefined;
    const show = (/** @type {Decoded} */ object) =>
      signal.aborted || fill(this.#body, valueView(atob(pair?.value ?? ""), this.#form, object));
    if (this.#tab === "History") fill(this.#body, historyView(this.key, pair, this.#isObject, onWrite, signal));
    else if (!pair) fill(this.#body, note("Its history may have older values."));
    else if (this.#isObject(pair)) decode(pair, "WHOLE").then(show);
    else show({});
  }
}

/** @param {KeyValue} pair */
function facts({ value = "", version, create_revision, mod_revision, lease }) {
  const fact = (/** @type {string} */ name, /** @type {Content} */ is) =>
    h("div", "", h("dt", "", name), h("dd", "", is));
  return h(
    "dl",
    "facts",
    fact("Size", size(atob(value).length)),
    fact("Version", count(number(version))),
    fact("Created at revision", String(create_revision)),
    fact("Modified at revision", String(mod_revision)),
    fact("Lease", lease ? h("a", { className: "mono", href: route("leases", { id: lease }) }, leaseId(lease)) : "none"),
  );
}

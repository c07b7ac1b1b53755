// The tree of one prefix and its live changes. The changes keep the tree current.

import { quote } from "./bytes.js";
import { badge, card, h, messageOf, patch, pause, route, table } from "./dom.js";
import { number, size } from "./format.js";
import { follow } from "./live.js";
import { within } from "./rights.js";
import { Folder } from "./tree.js";

const MAX_CHANGES = 50;
const DRAW_MS = 300;

export class Browser {
  end = new AbortController();
  feed = h("div", "feed");
  /** @type {{ time: Date, key: Bytes, revision: number, bytes: number, kind: string }[]} */
  #changes = [];
  #watch = new AbortController();
  #state = "";

  /**
   * @param {Bytes} prefix @param {Promise<KeyRange[]>} readable @param {HTMLInputElement} live
   * @param {(key?: Bytes) => void} onChange Without a key, any may have changed.
   * @param {(path: Bytes) => void} onFolder
   */
  constructor(prefix, readable, live, onChange, onFolder) {
    this.prefix = prefix;
    this.readable = readable;
    this.live = live;
    this.onChange = onChange;
    /** @type {import("./tree.js").Tree} */
    const tree = { readable, signal: this.end.signal, href: (key) => this.href(key), onFolder };
    // The search field shows the folders of the prefix.
    this.root = new Folder(tree, prefix, prefix.lastIndexOf("/") + 1);
    this.listed = this.root.refresh();
    this.follow();
    this.#keepFresh();
  }

  /** @param {Bytes} [key] @param {Bytes} [part] The part of a name that is searched. */
  href(key = "", part = "") {
    const given = Object.entries({ prefix: this.prefix, part, key }).filter(([, bytes]) => bytes);
    return route("keys", Object.fromEntries(given.map(([name, bytes]) => [name, quote(bytes)])));
  }

  /** Starts or ends the watch, as the switch says. */
  async follow() {
    this.#watch.abort();
    this.#watch = new AbortController();
    const signal = AbortSignal.any([this.end.signal, this.#watch.signal]);
    this.#report(this.live.checked ? "" : "Paused.");
    if (!this.live.checked) return;
    // After a failure, the next listing also renews the login of `decklog ui`.
    const interrupted = (/** @type {string} */ cause) => {
      this.#report(cause);
      this.root.invalidate();
      this.onChange();
    };
    try {
      const ranges = within(await this.readable, this.prefix);
      if (await follow(ranges, { interrupted, changed: (event) => this.#add(event) }, signal)) {
        this.live.checked = false;
        this.#report("Paused because these keys are changing too fast. Search for a longer prefix.");
      }
    } catch (error) {
      this.#report(messageOf(error));
    }
  }

  /** @param {string} state */
  #report(state) {
    this.#state = state;
    this.live.title = state;
    this.live.parentElement?.classList.toggle("warn", state !== "");
  }

  /** @param {WatchEvent} event */
  #add({ type, kv }) {
    const key = atob(kv.key);
    const kind = type === "DELETE" ? "deleted" : kv.version === "1" ? "created" : "changed";
    this.root.notice(key, kind !== "changed");
    this.#changes.unshift({
      time: new Date(),
      key,
      revision: number(kv.mod_revision),
      bytes: atob(kv.value ?? "").length,
      kind,
    });
    this.#changes.splice(MAX_CHANGES);
    this.onChange(key);
  }

  async #keepFresh() {
    let nextListing = 0;
    while (!this.end.signal.aborted) {
      // Rows must not move while the user points at one.
      if (!this.feed.querySelector("a:hover, a:focus")) patch(this.feed, this.#table());
      await this.listed;
      const began = Date.now();
      if (began > nextListing) {
        await this.root.refresh();
        // Listings take at most a tenth of the time.
        nextListing = began + Math.max(10 * (Date.now() - began), 1000);
      }
      await pause(DRAW_MS);
    }
  }

  #table() {
    const rows = this.#changes.map(({ time, key, revision, bytes, kind }) => [
      h("span", "muted", time.toLocaleTimeString("en-GB")),
      badge(kind, kind === "deleted" ? "bad" : kind === "created" ? "good" : ""),
      h("a", { className: "mono", href: this.href(key) }, quote(key)),
      kind === "deleted" ? "" : size(bytes),
      String(revision),
    ]);
    const titles = ["Seen", "Change", "Key", ">Size", ">Revision"];
    const empty = "Changes appear here as they happen. Select a key to see its value and history.";
    return card("Live changes", this.#state !== "" && h("p", "note warn", this.#state), table(titles, rows, empty));
  }
}

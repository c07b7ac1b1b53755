// The keys whose name contains a part. The server searches in short steps, and the page asks for one after the other.

import { call } from "./api.js";
import { END, quote } from "./bytes.js";
import { button, fill, h, note, problem } from "./dom.js";
import { number, plural } from "./format.js";
import { within } from "./rights.js";

const KEYS_PER_PAGE = 100;
/** A search that takes longer waits for the user, because it loads the server. */
const PAGE_MS = 5000;

export class Matches {
  end = new AbortController();
  #list = h("ul");
  #footer = h("div", "", note("Searching…"));
  element = h("div", "matches", this.#list, this.#footer);
  /** The keys that are not examined yet. @type {KeyRange[] | undefined} */
  #left;
  #examined = 0;
  /** @type {Map<Bytes, HTMLElement>} */
  #links = new Map();
  #chosen = "";

  /** @param {Bytes} prefix @param {Bytes} part @param {Promise<KeyRange[]>} readable @param {(key: Bytes) => string} href */
  constructor(prefix, part, readable, href) {
    this.prefix = prefix;
    this.part = part;
    this.readable = readable;
    this.href = href;
    this.#search();
  }

  /** Marks a key, now or when it is found. @param {Bytes} key */
  mark(key) {
    this.#chosen = key;
    for (const [found, link] of this.#links) link.ariaCurrent = found === key ? "true" : null;
  }

  async #search() {
    const [wanted, until] = [this.#links.size + KEYS_PER_PAGE, Date.now() + PAGE_MS];
    const further = (/** @type {string} */ label) => button(label, () => this.#search(), "more");
    try {
      // etcd refuses a whole range if one key in it is forbidden.
      this.#left ??= within(await this.readable, this.prefix);
      while (this.#left.length && this.#links.size < wanted && Date.now() < until) {
        fill(this.#footer, note(`Searching… ${this.#progress()}`));
        await this.#step(this.#left, wanted - this.#links.size);
      }
      const isAtEnd = !this.#left.length;
      const hint = !this.#links.size && " Only key names are searched, not values.";
      const result = note(this.#progress(), isAtEnd ? "." : " so far.", hint);
      fill(this.#footer, result, !isAtEnd && further("Continue search"));
    } catch (error) {
      fill(this.#footer, problem(error), further("Try again"));
    }
  }

  /** @param {KeyRange[]} left @param {number} limit */
  async #step(left, limit) {
    const { from, to } = left[0];
    const request = { from: btoa(from), to: to === END ? "" : btoa(to), part: btoa(this.part), limit };
    const { keys = [], next, examined } = await call("console/search", request, this.end.signal);
    if (next) left[0] = { from: atob(next), to };
    else left.shift();
    this.#examined += number(examined);
    for (const key of keys.map(atob)) {
      const link = h("a", { className: "node", href: this.href(key) }, this.#name(key));
      this.#links.set(key, link);
      this.#list.append(h("li", "", link));
    }
    this.mark(this.#chosen);
  }

  #progress() {
    return `${plural(this.#links.size, "match", "matches")} in ${plural(this.#examined, "key")}`;
  }

  /** @param {Bytes} key */
  #name(key) {
    const lower = (/** @type {string} */ text) => text.replace(/[A-Z]/g, (letter) => letter.toLowerCase());
    const [name, part] = [quote(key), quote(this.part)];
    const at = lower(name).indexOf(lower(part));
    // A part may be escaped in another way than the whole name.
    if (at < 0) return h("span", "name", name);
    const end = at + part.length;
    return h("span", "name", name.slice(0, at), h("mark", "", name.slice(at, end)), name.slice(end));
  }
}

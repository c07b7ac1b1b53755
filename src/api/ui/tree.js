// The tree of keys. A folder is listed when it is opened, a page at a time.

import { isDenied } from "./api.js";
import { quote } from "./bytes.js";
import { button, fill, h, note, problem } from "./dom.js";
import { count } from "./format.js";
import { childOf, list } from "./listing.js";

/**
 * @typedef {object} Tree What all folders share.
 * @property {Promise<KeyRange[]>} readable
 * @property {AbortSignal} signal
 * @property {(key: Bytes) => string} href
 * @property {(path: Bytes) => void} onFolder Gets the folder that the user has clicked, or that of a clicked key.
 * @property {Bytes} [marked] The folder that the actions mean.
 */
/** @typedef {{ item: HTMLElement, label: HTMLElement, keys?: HTMLElement, folder?: Folder }} Row */

export class Folder {
  #list = h("ul");
  #footer = h("div", "", note("Loading…"));
  element = h("div", "folder", this.#list, this.#footer);
  /** @type {Map<Bytes, Row>} */
  #rows = new Map();
  #pages = 1;
  #isStale = true;
  /** Counts the listings, so that a slow one cannot replace a later one. */
  #listings = 0;

  /** @param {Tree} tree @param {Bytes} prefix @param {number} hidden The bytes of a path that the parents show. */
  constructor(tree, prefix, hidden) {
    this.tree = tree;
    this.prefix = prefix;
    this.hidden = hidden;
  }

  /** Lists this folder and its open ones again, as far as their keys have changed. */
  async refresh() {
    if (this.#isStale) await this.#relist();
    for (const { folder } of [...this.#rows.values()]) await folder?.refresh();
  }

  /** Any key may have changed. */
  invalidate() {
    this.#isStale = true;
    for (const { folder } of this.#rows.values()) folder?.invalidate();
  }

  /** Flashes the row of a changed key. @param {Bytes} key @param {boolean} isAddedOrDeleted */
  notice(key, isAddedOrDeleted) {
    this.#isStale ||= isAddedOrDeleted;
    const row = this.#rows.get(childOf(this.prefix, key).path);
    if (row?.folder) row.folder.notice(key, isAddedOrDeleted);
    else row?.label.classList.add("changed");
  }

  /** Marks a folder, now or when it is listed. @param {Bytes} marked */
  mark(marked) {
    this.tree.marked = marked;
    for (const [path, { label, keys, folder }] of this.#rows) {
      if (keys) label.classList.toggle("chosen", path === marked);
      folder?.mark(marked);
    }
  }

  /** Opens the folders of a key, and marks it if it is on their pages. @param {Bytes} key */
  async reveal(key) {
    const { path, isFolder } = childOf(this.prefix, key);
    const row = this.#rows.get(path);
    if (!row) return;
    if (isFolder) {
      if (!row.folder) await this.#toggle(path, row);
      await row.folder?.reveal(key);
    } else {
      row.label.ariaCurrent = "true";
      row.label.scrollIntoView({ block: "nearest" });
    }
  }

  async #relist() {
    const listing = ++this.#listings;
    this.#isStale = false;
    try {
      const { children, hasMore } = await list(this.prefix, await this.tree.readable, this.#pages, this.tree.signal);
      if (listing !== this.#listings) return;
      const wasEmpty = !this.#rows.size;
      this.#draw(children);
      const more = this.#footer.querySelector("button") ?? button("Show more", () => this.#showMore(), "more");
      if (!hasMore || !more.isConnected) fill(this.#footer, hasMore ? more : !children.length && note("No keys."));
      // A single folder offers no choice.
      const folders = [...this.#rows].filter(([, row]) => row.keys);
      if (wasEmpty && folders.length === 1) await this.#toggle(...folders[0]);
    } catch (error) {
      // Each further attempt would be a refusal in the audit log.
      this.#isStale = !isDenied(error);
      fill(this.#footer, problem(error));
    }
  }

  async #showMore() {
    const shown = this.#rows.size;
    this.#pages++;
    await this.#relist();
    [...this.#rows.values()][shown]?.label.focus();
  }

  /** Rows that stay are not moved, because that would take the focus from them. @param {import("./listing.js").Child[]} children */
  #draw(children) {
    const old = this.#rows;
    this.#rows = new Map(children.map((child) => [child.path, old.get(child.path) ?? this.#row(child)]));
    for (const [path, { item }] of old) if (!this.#rows.has(path)) item.remove();
    let next = this.#list.firstChild;
    [...this.#rows.values()].forEach(({ item, keys }, at) => {
      if (keys) keys.textContent = count(children[at].keys);
      if (item === next) next = item.nextSibling;
      else this.#list.insertBefore(item, next);
    });
  }

  /** @param {import("./listing.js").Child} child @returns {Row} */
  #row({ path, isFolder }) {
    const name = h("span", "name", quote(path.slice(this.hidden)) || "(this prefix)");
    const keys = isFolder ? h("span", "muted") : undefined;
    const label = isFolder
      ? h("button", { ariaExpanded: "false", onclick: () => this.#choose(path, row) }, name, keys)
      : h("a", { href: this.tree.href(path), onclick: () => this.tree.onFolder(this.prefix) }, name);
    Object.assign(label, { className: "node", title: quote(path) });
    label.classList.toggle("chosen", isFolder && path === this.tree.marked);
    label.onanimationend = () => label.classList.remove("changed");
    const row = { item: h("li", "", label), label, keys };
    return row;
  }

  /** @param {Bytes} path @param {Row} row */
  #choose(path, row) {
    this.tree.onFolder(path);
    this.#toggle(path, row);
  }

  /** @param {Bytes} path @param {Row} row */
  async #toggle(path, row) {
    row.folder?.element.remove();
    row.folder = row.folder ? undefined : new Folder(this.tree, path, path.length);
    row.label.ariaExpanded = String(row.folder !== undefined);
    if (row.folder) row.item.append(row.folder.element);
    await row.folder?.refresh();
  }
}

/** The arrow keys move through the rows, and open and close folders. @param {HTMLElement} tree @param {KeyboardEvent} event */
export function moveByKey(tree, event) {
  const rows = [.../** @type {NodeListOf<HTMLElement>} */ (tree.querySelectorAll(".node, .more"))];
  const at = rows.indexOf(/** @type {HTMLElement} */ (event.target));
  const row = rows[at];
  if (!row || event.altKey || event.ctrlKey || event.metaKey) return;
  const parent = rows.find((other) => other === row.closest(".folder")?.previousSibling);
  /** @type {Record<string, (() => void) | undefined>} */
  const actions = {
    ArrowDown: () => rows[at + 1]?.focus(),
    ArrowUp: () => rows[at - 1]?.focus(),
    ArrowRight: () => (row.ariaExpanded === "false" ? row.click() : rows[at + 1]?.focus()),
    ArrowLeft: () => (row.ariaExpanded === "true" ? row.click() : parent?.focus()),
    Home: () => rows[0].focus(),
    End: () => rows.at(-1)?.focus(),
  };
  if (actions[event.key]) event.preventDefault();
  actions[event.key]?.();
}

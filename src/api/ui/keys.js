// The page "Keys": the search and the tree on one side. On the other side is a key, or the live changes.

import { Browser } from "./browser.js";
import { quote, unquote } from "./bytes.js";
import { button, fill, h, route } from "./dom.js";
import { create } from "./edit.js";
import { folderActions, importFolder } from "./folder.js";
import { KeyView } from "./key.js";
import { mayWrite, ownRights } from "./rights.js";
import { Matches } from "./search.js";
import { moveByKey } from "./tree.js";

const TYPING_MS = 250;

/** @type {Page} */
export function showKeys(first, signal) {
  const rights = ownRights(signal);
  const readable = rights.then((known) => known.readable);
  /** The tree reports an error. @param {(known: Rights) => boolean} test */
  const allows = (test) => rights.then(test, () => false);
  const field = (/** @type {string} */ name) => h("input", { type: "search", name, spellcheck: false });
  const [search, contains] = [field("prefix"), field("part")];
  const live = h("input", { type: "checkbox", checked: true, onchange: () => browser?.follow() });
  const tree = h("nav", { className: "tree", ariaLabel: "Keys", onkeydown: (event) => moveByKey(tree, event) });
  const folder = h("div", { className: "row folder-actions", role: "group", ariaLabel: "Folder" });
  const detail = h("div", "detail");
  /** @type {Browser | undefined} */
  let browser;
  /** @type {KeyView | undefined} */
  let chosen;
  /** They replace the tree while the user searches for a part of a name. @type {Matches | undefined} */
  let matches;

  /** @param {Bytes} key */
  const written = async (key) => {
    browser?.root.notice(key, true);
    await browser?.root.refresh();
    location.hash = browser?.href(key, matches?.part) ?? "";
  };
  const writtenMany = () => {
    browser?.root.invalidate();
    browser?.root.refresh();
    chosen?.notice();
  };
  /** The tree reports an error. @param {Bytes} path */
  const chooseFolder = (path) => {
    browser?.root.mark(path);
    rights.then(
      (known) => fill(folder, ...folderActions(path, known, writtenMany)),
      () => {},
    );
  };
  /** @type {PageUpdate} */
  const update = (params) => {
    const [prefix, part, key] = ["prefix", "part", "key"].map((name) => unquote(params.get(name) ?? ""));
    if (browser?.prefix !== prefix) {
      browser?.end.abort();
      browser = new Browser(prefix, readable, live, (changed) => chosen?.notice(changed), chooseFolder);
      chooseFolder(prefix);
      if (unquote(search.value) !== prefix) search.value = quote(prefix);
    }
    // The actions follow the chosen key, but never reach beyond the typed prefix.
    const parent = key.slice(0, key.lastIndexOf("/") + 1);
    if (key) chooseFolder(parent.startsWith(prefix) ? parent : prefix);
    if (matches?.prefix !== prefix || matches.part !== part) {
      matches?.end.abort();
      matches = part ? new Matches(prefix, part, readable, (found) => browser?.href(found, part) ?? "") : undefined;
    }
    if (unquote(contains.value) !== part) contains.value = quote(part);
    const { root, listed, feed } = browser;
    const list = (matches ?? root).element;
    if (!list.isConnected) fill(tree, list);
    // The actions work on a whole folder, and not on the matches.
    folder.hidden = matches !== undefined;
    chosen?.end.abort();
    const isWritable = allows((known) => mayWrite(known, key));
    chosen = key ? new KeyView(key, browser.href("", part), written, isWritable) : undefined;
    fill(detail, chosen?.element ?? feed);
    for (const marked of tree.querySelectorAll("[aria-current]")) marked.ariaCurrent = null;
    if (matches) matches.mark(key);
    else if (key) listed.then(() => (chosen?.key === key ? root.reveal(key) : undefined));
  };

  let typing = 0;
  const labels = [h("label", "", "Begins with", search), h("label", "", "Contains", contains)];
  const filters = h("div", { className: "filters", role: "search" }, ...labels);
  filters.oninput = () => {
    clearTimeout(typing);
    chooseFolder(unquote(search.value));
    const params = { prefix: search.value, ...(contains.value && { part: contains.value }) };
    typing = setTimeout(() => location.replace(route("keys", params)), TYPING_MS);
  };
  filters.onkeydown = ({ key, target }) => {
    if (key === "ArrowDown") /** @type {HTMLElement | null} */ (tree.querySelector(".node"))?.focus();
    if (key === "Enter" && target === search && search.value) {
      clearTimeout(typing);
      location.hash = route("keys", { prefix: search.value, key: search.value });
    }
  };
  signal.onabort = () => {
    clearTimeout(typing);
    browser?.end.abort();
    chosen?.end.abort();
    matches?.end.abort();
  };
  const add = button("New key", () => create(browser?.prefix ?? "", written));
  const additions = h(
    "div",
    "row",
    button("Import", () => importFolder(writtenMany)),
    add,
  );
  allows((known) => known.writable.length > 0).then((isAllowed) => isAllowed || additions.remove());
  const tools = h("div", "row", h("h1", "grow", "Keys"), h("label", "row", live, "Live"), additions);
  update(first);
  return { view: h("div", "stack", h("section", "card stack", tools, filters, tree, folder), detail), update };
}

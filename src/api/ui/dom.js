// Elements, and the parts that all pages share. Strings always become text nodes: no code here parses HTML.

import { quote, revealed } from "./bytes.js";

/**
 * An element with a class or with properties.
 * @template {keyof HTMLElementTagNameMap} Tag
 * @param {Tag} tag @param {string | Partial<HTMLElementTagNameMap[Tag]>} [properties] @param {Content[]} children
 */
export function h(tag, properties = "", ...children) {
  const element = document.createElement(tag);
  if (typeof properties !== "string") Object.assign(element, properties);
  else if (properties) element.className = properties;
  fill(element, ...children);
  return element;
}

/** @param {Element} parent @param {Content[]} children */
export function fill(parent, ...children) {
  const shown = children.filter((child) => child !== false && child !== undefined);
  parent.replaceChildren(...shown.map((child) => (typeof child === "string" ? revealed(child) : child)));
}

/**
 * Like `fill`, but equal nodes stay, and with them the focus and the selection. Their listeners stay, too.
 * @param {Element} parent @param {Content[]} children
 */
export function patch(parent, ...children) {
  patchChildren(parent, h("div", "", ...children));
}

/** @param {Node} old @param {Node} fresh */
function patchChildren(old, fresh) {
  const children = [...fresh.childNodes];
  for (const extra of [...old.childNodes].slice(children.length)) extra.remove();
  children.forEach((child, at) => {
    const present = old.childNodes[at];
    if (!present) old.appendChild(child);
    else if (present.cloneNode().isEqualNode(child.cloneNode())) patchChildren(present, child);
    else present.replaceWith(child);
  });
}

/** @param {string} page @param {Record<string, string>} [params] */
export function route(page, params = {}) {
  const query = new URLSearchParams(params).toString().replaceAll("%2F", "/");
  return query ? `#/${page}?${query}` : `#/${page}`;
}

/** @param {Bytes} key */
export const keyLink = (key) => h("a", { className: "mono", href: route("keys", { key: quote(key) }) }, quote(key));

/** @param {string} label @param {() => unknown} onclick */
export const button = (label, onclick, className = "") => h("button", { type: "button", className, onclick }, label);

/** @param {string} text @param {"" | "good" | "warn" | "bad" | "accent"} [tone] */
export const badge = (text, tone = "") => h("span", `badge ${tone}`, text);

/** @param {Content[]} children */
export const note = (...children) => h("p", "note", ...children);

/** @param {string} title @param {Content[]} children */
export const heading = (title, ...children) => h("div", "heading", h("h1", "", title), ...children);

/** @param {string} title @param {Content[]} children */
export const card = (title, ...children) => h("section", "card", h("h2", "", title), ...children);

/** A figure with its name. @param {string} label @param {Content} value @param {Content[]} details */
export function tile(label, value, ...details) {
  return h("section", "card tile", h("h2", "", label), h("div", "figure", value), h("div", "muted", ...details));
}

/** A bar that is filled to a part between 0 and 1. @param {number} part */
export function meter(part, tone = "") {
  const filled = h("span", tone);
  filled.style.width = `${Math.min(part || 0, 1) * 100}%`;
  return h("span", { className: "meter", ariaHidden: "true" }, filled);
}

/** Titles that begin with `>` belong to columns of numbers. @param {string[]} titles @param {Content[][]} rows */
export function table(titles, rows, whenEmpty = "None.") {
  if (!rows.length) return note(whenEmpty);
  const kind = (/** @type {number} */ at) => (titles[at]?.startsWith(">") ? "number" : "");
  const head = h("tr", "", ...titles.map((title, at) => h("th", kind(at), title.replace(/^>/, ""))));
  const body = rows.map((row) => h("tr", "", ...row.map((cell, at) => h("td", kind(at), cell))));
  return h("div", "scroll", h("table", "", h("thead", "", head), h("tbody", "", ...body)));
}

/** Buttons of which one is chosen. @param {string[]} labels @param {(label: string) => void} choose */
export function choice(labels, choose, first = "") {
  const press = (/** @type {string} */ label) => {
    for (const one of buttons) one.ariaPressed = String(one.textContent === label);
    choose(label);
  };
  const buttons = labels.map((label) => button(label, () => press(label)));
  press(labels.includes(first) ? first : labels[0]);
  return h("div", { className: "choice", role: "group" }, ...buttons);
}

/**
 * One page of a list, with links to its neighbours.
 * @template Item
 * @param {Item[]} items @param {string} page @param {URLSearchParams} params @param {string} name of the parameter
 */
export function paged(items, page, params, name) {
  const length = 25;
  const last = Math.max(Math.ceil(items.length / length), 1);
  const at = Math.min(Math.max(Number.parseInt(params.get(name) ?? "", 10) || 1, 1), last);
  const link = (/** @type {string} */ label, /** @type {number} */ to) =>
    to >= 1 && to <= last && h("a", { href: route(page, { ...Object.fromEntries(params), [name]: `${to}` }) }, label);
  const links = h(
    "p",
    "note row",
    link("Previous", at - 1),
    h("span", "", `Page ${at} of ${last}`),
    link("Next", at + 1),
  );
  return { items: items.slice((at - 1) * length, at * length), links: last > 1 && links };
}

/** @param {unknown} error */
export const messageOf = (error) => (error instanceof Error ? error.message : String(error));

/** @param {unknown} error */
export const problem = (error) => h("p", { className: "problem", role: "alert" }, messageOf(error));

/** Fills an element when its content arrives. @param {HTMLElement} parent @param {Promise<Content[]>} content */
export function load(parent, content) {
  fill(parent, note("Loading…"));
  content.catch((error) => [problem(error)]).then((children) => fill(parent, ...children));
  return parent;
}

/** Has the browser save a file. @param {string} name @param {BlobPart[]} parts */
export function download(name, parts) {
  const href = URL.createObjectURL(new Blob(parts, { type: "application/octet-stream" }));
  h("a", { href, download: name }).click();
  URL.revokeObjectURL(href);
}

/** Waits, and then goes on waiting while the tab is hidden. @param {number} milliseconds */
export async function pause(milliseconds) {
  await new Promise((resolve) => setTimeout(resolve, milliseconds));
  while (document.hidden) {
    await new Promise((resolve) => document.addEventListener("visibilitychange", resolve, { once: true }));
  }
}

/**
 * An element whose content is renewed until the signal. After an error, the old content is dimmed.
 * @param {AbortSignal} signal @param {number} milliseconds @param {() => Promise<Content[]>} draw
 */
export function polled(signal, milliseconds, draw) {
  const [fault, content] = [h("div", "fault"), h("div", "stack")];
  (async () => {
    while (!signal.aborted) {
      try {
        patch(content, ...(await draw()));
        fill(fault);
      } catch (error) {
        patch(fault, problem(error));
      }
      await pause(milliseconds);
    }
  })();
  return h("div", "stack", fault, content);
}

// The page "Space": who fills the store. etcd has no usage API, so there the page counts keys.

import { call, UNIMPLEMENTED, unless } from "./api.js";
import { quote, unquote } from "./bytes.js";
import { card, h, heading, load, meter, note, route, table, tile } from "./dom.js";
import { count, number, percent, plural, size } from "./format.js";
import { childOf, list } from "./listing.js";
import { ownRights } from "./rights.js";
import { squarify } from "./treemap.js";

/** @typedef {{ path?: Bytes, keys: number, live: number, history: number }} Part Without a path, the sum of the rest. */
/** @typedef {{ prefix: Bytes, parts: Part[], hasBytes: boolean, isComplete: boolean }} Space */

const COLORS = 8;
/** The shape of the treemap in pages.css. */
const [WIDTH, HEIGHT] = [3, 1];
const MAX_DESCENTS = 2;
const QUOTA_ROWS = 10;

/** @param {Part[]} parts @param {(part: Part) => number} of */
const sum = (parts, of) => parts.reduce((total, part) => total + of(part), 0);
/** Its bytes, or on etcd its keys. @param {Part} part */
const weight = (part) => part.live + part.history || part.keys;

/** @type {Page} */
export function showSpace(params, signal) {
  const draw = async () => {
    const asked = unquote(params.get("prefix") ?? "");
    let space = await measure(asked, signal);
    // The first view goes into a folder that has nearly everything, such as "/registry/".
    for (let depth = 0; !params.has("prefix") && depth < MAX_DESCENTS; depth++) {
      const [largest] = space.parts;
      if (!largest?.path || !childOf(space.prefix, largest.path).isFolder) break;
      if (weight(largest) < 0.9 * sum(space.parts, weight)) break;
      space = await measure(largest.path, signal);
    }
    const limits = space.hasBytes ? await quotaCards(asked, signal) : [];
    const contents = space.parts.length ? figures(space) : [note("No keys.")];
    return [heading("Space", crumbs(space.prefix)), ...limits, ...contents];
  };
  return { view: load(h("div", "stack"), draw()) };
}

/** @param {Bytes} prefix @param {AbortSignal} signal @returns {Promise<Space>} */
async function measure(prefix, signal) {
  const usage = await call("usage/space", { prefix: btoa(prefix) }, signal).catch(unless(UNIMPLEMENTED));
  if (!usage) {
    const { children, hasMore } = await list(prefix, (await ownRights(signal)).readable, 3, signal);
    const parts = children.map(({ path, keys }) => ({ path, keys, live: 0, history: 0 }));
    return { prefix, parts: parts.sort((a, b) => b.keys - a.keys), hasBytes: false, isComplete: !hasMore };
  }
  const partOf = (/** @type {Share} */ { keys, live_bytes, history_bytes }) => ({
    keys: number(keys),
    live: number(live_bytes),
    history: number(history_bytes),
  });
  /** @type {Part[]} */
  const parts = (usage.children ?? []).map((child) => ({ path: atob(child.prefix ?? ""), ...partOf(child) }));
  if (usage.other_children) parts.push(partOf(usage.others ?? {}));
  return { prefix, parts, hasBytes: true, isComplete: true };
}

/** One card, or none without quotas. @param {Bytes} prefix @param {AbortSignal} signal */
async function quotaCards(prefix, signal) {
  const request = { prefix: btoa(prefix), limit: QUOTA_ROWS };
  const answer = await call("console/quotas", request, signal).catch(unless(UNIMPLEMENTED));
  if (!answer?.quotas) return [];
  const rows = answer.quotas.map((quota) => {
    const [name, used, limit] = [quote(atob(quota.prefix)), number(quota.used), number(quota.limit)];
    return [
      h("a", { className: "mono", href: route("space", { prefix: name }) }, name),
      meter(used / limit, used / limit >= 0.8 ? "warn" : ""),
      percent(used / limit),
      ...[used, limit].map((amount) => (quota.counts_keys ? plural(amount, "key") : size(amount))),
    ];
  });
  const title = answer.more ? `The fullest of ${count(rows.length + number(answer.more))} quotas` : "Quotas";
  return [card(title, table(["Prefix", "Full", ">", ">Used", ">Quota"], rows))];
}

/** @param {Bytes} prefix */
function crumbs(prefix) {
  let path = "";
  const links = (prefix.match(/[^/]*\/|[^/]+/g) ?? []).map((name) => {
    path += name;
    return h("a", { className: "mono", href: route("space", { prefix: quote(path) }) }, quote(name));
  });
  const all = h("a", { href: route("space", { prefix: "" }) }, "All keys");
  const browse = h("a", { href: route("keys", { prefix: quote(prefix) }) }, "Browse these keys");
  return h("div", "row grow", h("nav", { className: "crumbs grow", ariaLabel: "Prefix" }, all, ...links), browse);
}

/** @param {Space} space */
function figures({ prefix, parts, hasBytes, isComplete }) {
  const [total, history] = [sum(parts, weight), sum(parts, (part) => part.history)];
  const name = (/** @type {Part} */ { path }) =>
    path === undefined ? "all others" : quote(path.slice(prefix.length) || path);
  const href = (/** @type {Part} */ { path }) => {
    if (path === undefined) return route("keys", { prefix: quote(prefix) });
    const endsAtColon = hasBytes && path !== prefix && /^[^/]*:$/.test(path);
    if (endsAtColon || childOf(prefix, path).isFolder) return route("space", { prefix: quote(path) });
    return route("keys", { prefix: quote(prefix), key: quote(path) });
  };

  const drawn = parts.filter((part) => weight(part) > 0);
  const boxes = squarify(drawn.map(weight), WIDTH, HEIGHT).map(({ x, y, width, height }, at) => {
    const part = drawn[at];
    const amount = hasBytes ? size(weight(part)) : plural(part.keys, "key");
    // The table has the same links, for the keyboard.
    const properties = {
      className: `color-${at % COLORS}`,
      href: href(part),
      title: `${name(part)}: ${amount}`,
      tabIndex: -1,
    };
    const box = h("a", properties, h("span", "", h("strong", "", name(part)), amount));
    const shares = {
      left: x / WIDTH,
      top: y / HEIGHT,
      width: width / WIDTH,
      height: height / HEIGHT,
      "--history": part.history / weight(part),
    };
    for (const [property, share] of Object.entries(shares)) box.style.setProperty(property, `${share * 100}%`);
    return box;
  });

  const titles = ["Prefix or key", "Share", ">", ">Keys", ...(hasBytes ? [">Live", ">History"] : [])];
  const rows = parts.map((part, at) => [
    h("a", { className: "mono", href: href(part) }, name(part)),
    meter(weight(part) / total, `color-${at % COLORS}`),
    percent(weight(part) / total),
    count(part.keys),
    ...(hasBytes ? [size(part.live), size(part.history)] : []),
  ]);
  const tiles = [
    tile("Keys", count(sum(parts, (part) => part.keys)), "at the current revision"),
    tile("Live", size(total - history), "current values"),
    tile("History", size(history), `${percent(history / total)} of the total; freed by compaction`),
  ];
  const cut = isComplete ? "" : ` Only the first ${count(parts.length)} children were counted.`;
  const treemap = h("div", { className: "treemap", ariaHidden: "true" }, ...boxes);
  return [
    hasBytes
      ? h("div", "tiles", ...tiles)
      : note(`etcd does not report space by prefix, so this page counts keys.${cut}`),
    h("section", "card", treemap, note(`Click a box to drill down.${hasBytes ? " Hatched areas are history." : ""}`)),
    card("Largest first", table(titles, rows)),
  ];
}

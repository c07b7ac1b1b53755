// The differences between two texts, line by line.

import { h, note } from "./dom.js";

/** @typedef {{ sign: " " | "-" | "+", text: string }} Line */

const CONTEXT_LINES = 2;
const MAX_SHOWN_LINES = 500;
/** Above this product of the changed parts' lengths, one part simply replaces the other. */
const MAX_CELLS = 4_000_000;

/** By the longest common subsequence. @param {string[]} old @param {string[]} fresh @returns {Line[]} */
function compare(old, fresh) {
  let [start, end] = [0, 0];
  const shorter = Math.min(old.length, fresh.length);
  while (start < shorter && old[start] === fresh[start]) start++;
  while (end < shorter - start && old.at(-1 - end) === fresh.at(-1 - end)) end++;
  const [a, b] = [old.slice(start, old.length - end), fresh.slice(start, fresh.length - end)];
  const width = b.length + 1;
  const isSmall = a.length * b.length <= MAX_CELLS;
  const common = new Uint16Array(isSmall ? (a.length + 1) * width : 0);
  const at = (/** @type {number} */ i, /** @type {number} */ j) => common[i * width + j] ?? 0;
  for (let i = a.length - 1; isSmall && i >= 0; i--) {
    for (let j = b.length - 1; j >= 0; j--) {
      common[i * width + j] = a[i] === b[j] ? at(i + 1, j + 1) + 1 : Math.max(at(i + 1, j), at(i, j + 1));
    }
  }
  /** @type {Line[]} */
  const lines = old.slice(0, start).map((text) => ({ sign: " ", text }));
  for (let [i, j] = [0, 0]; i < a.length || j < b.length; ) {
    if (a[i] === b[j]) {
      lines.push({ sign: " ", text: a[i++] });
      j++;
    } else if (j === b.length || (i < a.length && at(i + 1, j) >= at(i, j + 1)))
      lines.push({ sign: "-", text: a[i++] });
    else lines.push({ sign: "+", text: b[j++] });
  }
  for (const text of old.slice(old.length - end)) lines.push({ sign: " ", text });
  return lines;
}

/** @param {string} old @param {string} fresh */
export function diffView(old, fresh) {
  if (old === fresh) return note("The same value was written again.");
  const lines = compare(old.split("\n"), fresh.split("\n"));
  const isNear = (/** @type {number} */ at) =>
    lines.slice(Math.max(at - CONTEXT_LINES, 0), at + CONTEXT_LINES + 1).some(({ sign }) => sign !== " ");
  const view = h("pre", "code diff");
  for (const [at, { sign, text }] of lines.entries()) {
    if (view.childElementCount === MAX_SHOWN_LINES) return h("div", "", view, note("Further lines are not shown."));
    if (isNear(at)) view.append(h(sign === "+" ? "ins" : sign === "-" ? "del" : "span", "", `${sign} ${text}`));
    else if (at > 0 && isNear(at - 1)) view.append(h("span", "muted", "  ⋯"));
  }
  return view;
}

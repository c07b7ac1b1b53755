// A chart of lines over the last minutes.

import { card, h } from "./dom.js";
import { duration } from "./format.js";

/** @typedef {{ time: number, values: Record<string, number> }} Point A value of NaN is a gap. */

export const MAX_SPAN_MS = 300_000;
const SPAN_STEP_MS = 30_000;
/** Points that are further apart are not joined. */
const GAP_MS = 10_000;

/** @param {string} tag @param {Record<string, string>} attributes @param {Element[]} children */
function svg(tag, attributes, ...children) {
  const element = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children);
  return element;
}

/** The next round number. @param {number} value */
function ceiling(value) {
  const unit = 10 ** Math.floor(Math.log10(value));
  return unit * ([1, 2, 3, 4, 6, 8].find((step) => step * unit >= value) ?? 10);
}

/**
 * @param {string} title @param {string[]} names of the lines @param {Point[]} points
 * @param {(value: number) => string} format
 */
export function chart(title, names, points, format) {
  const end = points.at(-1)?.time ?? 0;
  const span = Math.max(Math.ceil((end - (points[0]?.time ?? 0)) / SPAN_STEP_MS), 1) * SPAN_STEP_MS;
  const top = ceiling(Math.max(0, ...points.flatMap(({ values }) => names.map((name) => values[name] || 0))) || 1);
  const lines = names.flatMap((name, place) => {
    /** @type {[number, number][][]} */
    const runs = [];
    let last = 0;
    for (const { time, values } of points.filter((point) => Number.isFinite(point.values[name]))) {
      if (time - last > GAP_MS) runs.push([]);
      runs.at(-1)?.push([100 - ((end - time) / span) * 100, 100 - (values[name] / top) * 100]);
      last = time;
    }
    return runs.flatMap((run) => [
      svg("path", { class: `area color-${place}`, d: `M${run[0][0]},100 ${run.join(" ")} V100` }),
      svg("path", { class: `line ${run.length > 1 ? "" : "dot"} color-${place}`, d: `M${run.join(" ")} h0` }),
    ]);
  });
  const grid = svg("path", { class: "grid", d: "M0,0H100M0,50H100M0,100H100" });
  const box = { viewBox: "0 0 100 100", preserveAspectRatio: "none", role: "img", "aria-label": title };
  const legend = names.map((name, place) => {
    const value = points.at(-1)?.values[name] ?? Number.NaN;
    return h("span", `legend color-${place}`, name, h("strong", "", Number.isFinite(value) ? format(value) : "–"));
  });
  const label = (/** @type {string} */ text) => h("span", "", text);
  const scale = h("div", "scale", ...[format(top), format(top / 2), "0"].map(label));
  const times = h("div", "times", label(`${duration(span / 1000)} ago`), label("now"));
  return card(title, h("div", "row", ...legend), h("div", "chart", scale, svg("svg", box, grid, ...lines), times));
}

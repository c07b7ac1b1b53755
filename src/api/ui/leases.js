// The page "Leases": the time that each lease has left, and its keys.

import { call, DENIED, unless } from "./api.js";
import { badge, h, heading, keyLink, meter, note, paged, polled, route, table } from "./dom.js";
import { count, duration, leaseId, number, plural } from "./format.js";

const KEYS_IN_LIST = 3;
const KEYS_OF_ONE = 200;
const REFUSED =
  "Listing leases requires read permission on all attached keys. To view a single lease, open one of its keys.";

/** @type {Page} */
export function showLeases(params, signal) {
  const only = params.get("id");
  const draw = async () => {
    const { leases = [] } = only ? { leases: [{ ID: only }] } : await call("lease/leases", {}, signal);
    // The server's order changes with each renewal.
    const ids = leases.map(({ ID }) => ID).sort();
    const { items, links } = paged(ids, "leases", params, "page");
    const rows = await Promise.all(items.map((id) => row(id, only ? KEYS_OF_ONE : KEYS_IN_LIST, signal)));
    const titles = ["Lease", "Time left", ">", ">Granted", "Keys"];
    return [
      heading(
        "Leases",
        only ? h("a", { href: route("leases") }, "Show all") : h("span", "muted", plural(ids.length, "lease")),
      ),
      h("section", "card", table(titles, rows, "No leases."), links),
    ];
  };
  let isRefused = false;
  // Each further attempt would be a refusal in the audit log.
  const drawUntilRefused = async () => {
    const content = isRefused ? undefined : await draw().catch(unless(DENIED));
    isRefused = !content;
    return content ?? [heading("Leases"), note(REFUSED)];
  };
  return { view: polled(signal, 5000, drawUntilRefused) };
}

/** @param {string} id @param {number} maxKeys @param {AbortSignal} signal */
async function row(id, maxKeys, signal) {
  const { TTL, grantedTTL, keys = [] } = await call("lease/timetolive", { ID: id, keys: true }, signal);
  const link = h("a", { className: "mono whole", href: route("leases", { id }) }, leaseId(id));
  const [left, granted] = [number(TTL), number(grantedTTL)];
  if (left < 0) return [link, badge("ended"), "", "", ""];
  const shown = keys.map(atob).sort().slice(0, maxKeys);
  const rest = keys.length > maxKeys && h("span", "muted", `and ${count(keys.length - maxKeys)} more`);
  return [
    link,
    meter(left / granted),
    duration(left),
    duration(granted),
    h("div", "lines", ...shown.map(keyLink), rest),
  ];
}

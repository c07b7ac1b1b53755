// The page "Load": the busiest prefixes and clients of the member that answers.

import { call, UNIMPLEMENTED, unless } from "./api.js";
import { quote, unquote } from "./bytes.js";
import { card, h, heading, meter, note, polled, route, table } from "./dom.js";
import { count, number, size } from "./format.js";

const TITLES = ["Requests", ">Reads/s", ">Writes/s", ">Bytes read/s", ">Bytes written/s"];
const ROWS = 10;

/** @type {Page} */
export function showLoad(params, signal) {
  const parent = unquote(params.get("prefix") ?? "");
  const draw = async () => {
    const load = await call("usage/load", { prefix: btoa(parent), limit: ROWS }, signal).catch(unless(UNIMPLEMENTED));
    if (!load) return [heading("Load"), note("etcd does not report its busiest prefixes and clients. Decklog does.")];
    const { seconds = 1, prefixes = [], clients = [] } = load;
    const ofPrefixes = columns(prefixes, seconds).map((cells, at) => {
      const path = atob(prefixes[at].prefix ?? "");
      const href = route(path !== parent && path.endsWith("/") ? "load" : "keys", { prefix: quote(path) });
      return [h("a", { className: "mono", href }, quote(path) || "other keys"), ...cells];
    });
    const ofClients = columns(clients, seconds).map((cells, at) => {
      const { address, user } = clients[at];
      return [h("span", "row", h("span", "mono", address), h("strong", "", user)), ...cells];
    });
    return [
      heading("Load", h("span", "muted", `on the responding member, over the last ${count(seconds)} s`)),
      card(
        parent ? `Busiest in ${quote(parent)}` : "Busiest prefixes",
        table(["Prefix", ...TITLES], ofPrefixes, "No requests."),
        parent !== "" && note(h("a", { href: route("load") }, "Show all prefixes")),
      ),
      card(
        "Busiest clients (all keys)",
        table(["Client", ...TITLES], ofClients, "No requests, or you do not have the root role."),
      ),
    ];
  };
  return { view: polled(signal, 2000, draw) };
}

/** @param {{ traffic?: Traffic }[]} rows @param {number} seconds */
function columns(rows, seconds) {
  const calls = rows.map(({ traffic }) => number(traffic?.reads) + number(traffic?.writes));
  const rate = (/** @type {string | undefined} */ total) => number(total) / seconds;
  return rows.map(({ traffic = {} }, at) => [
    meter(calls[at] / Math.max(...calls)),
    rate(traffic.reads).toFixed(2),
    rate(traffic.writes).toFixed(2),
    size(rate(traffic.read_bytes)),
    size(rate(traffic.written_bytes)),
  ]);
}

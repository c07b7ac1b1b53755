// The rights of the user. The page reads them from the user's roles, because each refused call is a line in the audit
// log, and the server refuses a whole range if one key in it is forbidden.

import { call, DENIED, session, UNAVAILABLE, unless } from "./api.js";
import { ALL_KEYS, END, prefixRange } from "./bytes.js";

/** Also assumed if the rights cannot be known. The server checks each call in any case. @type {Rights} */
const ALL_RIGHTS = { isRoot: true, readable: [ALL_KEYS], writable: [ALL_KEYS] };

/** The rights that the page has read last. */
let latest = ALL_RIGHTS;

/** @param {Permission} permission @returns {KeyRange} */
export function rangeOf({ key = "", range_end = "" }) {
  const [from, end] = [atob(key) || ALL_KEYS.from, atob(range_end)];
  return { from, to: end === "\0" ? END : end || `${from}\0` };
}

/** @param {AbortSignal} signal @returns {Promise<Rights>} */
export async function ownRights(signal) {
  latest = await grantedRights(signal);
  return session.isReadOnly ? { ...latest, writable: [] } : latest;
}

/** Only a cluster with a quorum tells roles. Without one, the last answer serves. @param {AbortSignal} signal */
async function grantedRights(signal) {
  if (!session.user) return ALL_RIGHTS;
  const item = `rights of ${session.user}`;
  // On etcd, only root gets the status.
  const status = await call("maintenance/status", {}, signal).catch(unless(DENIED));
  const rights = (!status || status.leader) && (await rightsByRoles(signal).catch(unless(UNAVAILABLE)));
  if (rights) sessionStorage.setItem(item, JSON.stringify(rights));
  return rights || /** @type {Rights | null} */ (JSON.parse(sessionStorage.getItem(item) ?? "null")) || ALL_RIGHTS;
}

/** @param {Rights} rights @param {Bytes} key */
export const mayWrite = ({ writable }, key) => writable.some(({ from, to }) => from <= key && key < to);

/** @param {Bytes} key */
export const mayRead = (key) => latest.readable.some(({ from, to }) => from <= key && key < to);

/** @param {AbortSignal} signal @returns {Promise<Rights>} */
async function rightsByRoles(signal) {
  const status = await call("auth/status", {}, signal).catch(unless(DENIED));
  if (status && !status.enabled) return ALL_RIGHTS;
  const { roles = [] } = await call("auth/user/get", { name: session.user }, signal);
  if (roles.includes("root")) return ALL_RIGHTS;
  const granted = await Promise.all(roles.map((role) => call("auth/role/get", { role }, signal)));
  const permissions = granted.flatMap(({ perm = [] }) => perm);
  const without = (/** @type {string} */ other) =>
    merge(permissions.filter(({ permType = "READ" }) => permType !== other));
  return { isRoot: false, readable: without("WRITE"), writable: without("READ") };
}

/** @param {Permission[]} permissions */
function merge(permissions) {
  /** @type {KeyRange[]} */
  const merged = [];
  for (const next of permissions.map(rangeOf).sort((a, b) => (a.from < b.from ? -1 : 1))) {
    const last = merged.at(-1);
    if (!last || last.to < next.from) merged.push(next);
    else if (last.to < next.to) last.to = next.to;
  }
  return merged;
}

/** The parts of the ranges that have a prefix. @param {KeyRange[]} ranges @param {Bytes} prefix */
export function within(ranges, prefix) {
  const { from, to } = prefixRange(prefix);
  const parts = ranges.map((one) => ({
    from: one.from > from ? one.from : from,
    to: one.to < to ? one.to : to,
  }));
  return parts.filter((part) => part.from < part.to);
}

/** Whether the ranges have all keys with a prefix. @param {KeyRange[]} ranges @param {Bytes} prefix */
export function covers(ranges, prefix) {
  const { from, to } = prefixRange(prefix);
  return ranges.some((one) => one.from <= from && to <= one.to);
}

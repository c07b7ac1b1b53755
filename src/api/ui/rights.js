// The keys that the user may read. The server refuses a whole range if one key in it is forbidden.

import { call, DENIED, range, session, unless } from "./api.js";
import { ALL_KEYS, END, prefixRange } from "./bytes.js";

/** @param {Permission} permission @returns {KeyRange} */
export function rangeOf({ key = "", range_end = "" }) {
  const [from, end] = [atob(key) || ALL_KEYS.from, atob(range_end)];
  return { from, to: end === "\0" ? END : end || `${from}\0` };
}

/** Sorted ranges without overlaps. @param {AbortSignal} signal @returns {Promise<KeyRange[]>} */
export async function readableRanges(signal) {
  if (!session.user) return [ALL_KEYS];
  // This read goes through for root, and without authentication.
  const probe = { key: btoa("\0"), range_end: btoa("\0"), count_only: true };
  if (await range(probe, signal).catch(unless(DENIED))) return [ALL_KEYS];
  const { roles = [] } = await call("auth/user/get", { name: session.user }, signal);
  const granted = await Promise.all(roles.map((role) => call("auth/role/get", { role }, signal)));
  const readable = granted.flatMap(({ perm = [] }) => perm).filter(({ permType }) => permType !== "WRITE");
  /** @type {KeyRange[]} */
  const merged = [];
  for (const next of readable.map(rangeOf).sort((a, b) => (a.from < b.from ? -1 : 1))) {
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

// The children of a prefix, by etcd's API alone. A listing reads no values, and jumps over the keys of large folders.

import { range } from "./api.js";
import { prefixRange, rangeFields } from "./bytes.js";
import { number } from "./format.js";
import { within } from "./rights.js";

/** @typedef {{ path: Bytes, isFolder: boolean, keys: number }} Child A folder ends after the next "/". */

const CHILDREN_PER_PAGE = 100;
const KEYS_PER_REQUEST = 200;
/** Each large folder takes a request. This limit keeps a page quick. */
const REQUESTS_PER_PAGE = 40;

/** The child of a prefix to which a key belongs. @param {Bytes} prefix @param {Bytes} key */
export function childOf(prefix, key) {
  const slash = key.indexOf("/", prefix.length);
  return { path: slash < 0 ? key : key.slice(0, slash + 1), isFolder: slash >= 0 };
}

/**
 * The first pages of children, at one revision.
 * @param {Bytes} prefix @param {KeyRange[]} readable @param {number} pages @param {AbortSignal} signal
 */
export async function list(prefix, readable, pages, signal) {
  /** @type {Child[]} */
  const children = [];
  let [requests, revision] = [0, "0"];
  for (let { from, to } of within(readable, prefix)) {
    // The last child of a response has those keys of the range that the next response does not count.
    let rest = 0;
    while (from < to) {
      const request = { ...rangeFields({ from, to }), keys_only: true, limit: KEYS_PER_REQUEST, revision };
      const { header, kvs = [], more, count } = await range(request, signal);
      if (revision === "0") revision = header.revision ?? revision;
      if (rest) children[children.length - 1].keys += rest - number(count);
      rest = 0;
      if (kvs.length && ++requests > pages * REQUESTS_PER_PAGE) return { children, hasMore: true };
      for (const { key } of kvs) {
        const [child, last] = [childOf(prefix, atob(key)), children.at(-1)];
        if (last?.path === child.path) last.keys++;
        else if (children.length === pages * CHILDREN_PER_PAGE) return { children, hasMore: true };
        else children.push({ ...child, keys: 1 });
      }
      if (!more) break;
      const { path, isFolder } = children[children.length - 1];
      [from, rest] = [isFolder ? prefixRange(path).to : `${path}\0`, number(count) - kvs.length];
    }
    if (rest) children[children.length - 1].keys += rest;
  }
  return { children, hasMore: false };
}

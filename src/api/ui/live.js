// The live changes of some keys. A watch costs the server and takes one of the browser's few connections.
// So it runs only while the tab is visible, and stops under a flood.

import { isDenied, watch } from "./api.js";
import { rangeFields } from "./bytes.js";
import { messageOf, pause } from "./dom.js";

/** A flood is more than this in a second. Each event counts as its value and a kilobyte. */
const FLOOD_BYTES = 8 << 20;

/**
 * @typedef {object} Listener
 * @property {(cause: string) => void} interrupted Changes may be missing. The cause is empty when a watch has begun.
 * @property {(event: WatchEvent) => void} changed
 */

/**
 * Returns at the signal, or with `true` after a flood. Fails if the user may not watch these keys.
 * @param {KeyRange[]} ranges @param {Listener} listener @param {AbortSignal} signal
 */
export async function follow(ranges, listener, signal) {
  let refusals = 0;
  while (ranges.length && !signal.aborted) {
    const hidden = new AbortController();
    const end = AbortSignal.any([signal, hidden.signal]);
    document.addEventListener("visibilitychange", () => hidden.abort(), { signal: end });
    let [second, bytes] = [Date.now(), 0];
    try {
      for await (const { created, compact_revision, events = [] } of watch(ranges.map(rangeFields), end)) {
        if (compact_revision) break;
        refusals = 0;
        if (created) listener.interrupted("");
        if (Date.now() - second > 1000) [second, bytes] = [Date.now(), 0];
        for (const event of events) {
          listener.changed(event);
          bytes += 1024 + (event.kv.value?.length ?? 0);
        }
        if (bytes > FLOOD_BYTES) return true;
      }
    } catch (error) {
      // etcd may refuse an old token in the same words, so one refusal proves nothing.
      if (isDenied(error) && ++refusals > 2) throw error;
      if (!end.aborted) listener.interrupted(messageOf(error));
    } finally {
      hidden.abort();
    }
    await pause(1000);
  }
  return false;
}

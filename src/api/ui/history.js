// The versions of a key since the last compaction, the newest first. Each shows its differences from the one before.

import { OUT_OF_RANGE, range, session, unless, watch } from "./api.js";
import { diffView } from "./diff.js";
import { badge, button, fill, h, load, note, problem } from "./dom.js";
import { putBack } from "./edit.js";
import { count, number, size } from "./format.js";
import { decode, offerManifest } from "./kubernetes.js";
import { comparable, flawOf, valueView } from "./value.js";

const VERSIONS_PER_PAGE = 10;
const MAX_DELETIONS = 20;
const COMPACTED = "Older versions were compacted.";
const ONLY_BOOKKEEPING = "Nothing has changed outside of managedFields.";
const NOT_IN_COPY =
  "This copy has no older versions. If its source is a continuous backup, open an earlier --revision.";

/**
 * @param {Bytes} key @param {KeyValue | undefined} present @param {(pair: KeyValue) => boolean} isObject
 * @param {(() => void) | undefined} onWrite Missing if the user may only read. @param {AbortSignal} signal
 */
export function historyView(key, present, isObject, onWrite, signal) {
  let isSearching = false;

  /** The pair before a change. `undefined` after a compaction. @param {string} revision */
  const before = async (revision) => {
    const request = { key: btoa(key), revision: String(BigInt(revision) - 1n) };
    return (await range(request, signal).catch(unless(OUT_OF_RANGE)))?.kvs?.[0];
  };

  /** A page of versions, and the way to the older ones. @param {KeyValue | undefined} newest @returns {Promise<Content[]>} */
  const versions = async (newest) => {
    const shown = [];
    let pair = newest;
    while (pair && shown.length < VERSIONS_PER_PAGE) {
      if (pair.version === "1") {
        const created = number(pair.mod_revision);
        const search = !isSearching && onDemand("Look for earlier deletions", async () => [deletions(created)]);
        return [...shown, await version(pair), search];
      }
      const older = await before(pair.mod_revision);
      shown.push(await version(pair, older));
      pair = older;
    }
    const end = note(session.isCopy ? NOT_IN_COPY : COMPACTED);
    return [...shown, pair ? onDemand("Show older versions", () => versions(pair)) : end];
  };

  /** @param {KeyValue} pair @param {KeyValue} [older] */
  const version = async (pair, older) => {
    const value = atob(pair.value ?? "");
    const action = isObject(pair)
      ? button("Download manifest", () => offerManifest(pair))
      : onWrite && button("Restore this version", () => putBack(pair, present, onWrite));
    const title = h(
      "div",
      "row",
      h("strong", "", `Revision ${pair.mod_revision}`),
      h("span", "muted grow", `version ${count(number(pair.version))}, ${size(value.length)}`),
      pair === present ? badge("current", "accent") : action,
    );
    return h("article", "version stack", title, ...(await change(pair, older)));
  };

  /** What a version has changed. @param {KeyValue} pair @param {KeyValue} [older] @returns {Promise<Content[]>} */
  const change = async (pair, older) => {
    const objectOf = async (/** @type {KeyValue | undefined} */ one) =>
      one && isObject(one) ? decode(one, "COMPARABLE") : undefined;
    const [old, fresh] = await Promise.all([older, pair].map(objectOf));
    const draw = async () => {
      const value = atob(pair.value ?? "");
      if (!older) return [valueView(value, { name: "" }, fresh)];
      const flaw = flawOf((fresh?.note ? fresh : old) ?? {});
      if (!old?.yaml || !fresh?.yaml) return [flaw, diffView(...comparable(atob(older.value ?? ""), value))];
      return [flaw, old.yaml === fresh.yaml ? note(ONLY_BOOKKEEPING) : diffView(old.yaml, fresh.yaml)];
    };
    // A Secret that cannot be decoded is recognized by its key.
    const isSecret = [old, fresh].some((one) => (one?.yaml ? one.is_secret : key.includes("/secrets/")));
    return isSecret ? [onDemand("Show the Secret's values", draw)] : draw();
  };

  /** Only a watch finds deletions. It reads the history of all keys, and does not say when it is through. @param {number} until */
  const deletions = (until) => {
    isSearching = true;
    const [found, state] = [h("div", "stack"), h("div", "", note("Deletions since the last compaction appear here."))];
    const search = async (/** @type {string} */ start_revision) => {
      for await (const { compact_revision, events = [] } of watch(
        [{ key: btoa(key), start_revision, filters: ["NOPUT"] }],
        signal,
      )) {
        if (compact_revision) return compact_revision;
        for (const { kv } of events.filter((event) => number(event.kv.mod_revision) < until)) {
          const title = h("div", "row", h("strong", "", `Revision ${kv.mod_revision}`), badge("deleted", "bad"));
          const older = onDemand("Show earlier versions", async () => versions(await before(kv.mod_revision)));
          found.prepend(h("div", "stack", h("article", "version", title), older));
          found.children[MAX_DELETIONS]?.remove();
        }
      }
    };
    (async () => {
      for (let start = await search("1"); start; ) start = await search(start);
    })().catch((error) => fill(state, problem(error)));
    return h("div", "stack", found, state);
  };

  return present ? load(h("div", "stack"), versions(present)) : deletions(Number.POSITIVE_INFINITY);
}

/** A button that gives way to its content. @param {string} label @param {() => Promise<Content[]>} content */
function onDemand(label, content) {
  const place = h("div", { className: "stack", tabIndex: -1 });
  const show = () => {
    place.focus({ preventScroll: true });
    load(place, content());
  };
  place.append(button(label, show, "more"));
  return place;
}

// The dialogs that export, import and delete a folder: all keys that begin with a prefix.

import { ApiError, call, DENIED, UNAUTHENTICATED } from "./api.js";
import { prefixRange, quote, rangeFields, toText, unquote } from "./bytes.js";
import { ask, Objection, tell } from "./dialog.js";
import { button, download, fill, h, load, messageOf, note } from "./dom.js";
import { count, number, plural } from "./format.js";
import { refuseObjects, refuseObjectsIn } from "./kubernetes.js";
import { covers, within } from "./rights.js";
import { countKeys, exported, Import, LIMITS, MAX_KEYS, readExport } from "./transfer.js";

/** @typedef {import("./transfer.js").Pair} Pair */
/** @typedef {Awaited<ReturnType<typeof readExport>>} ExportFile */

const SHOWN_VALUES = 3;
const SHOWN_BYTES = 40;

/** The name of a folder, and the actions that the rights allow. @param {Bytes} prefix @param {Rights} rights @param {() => void} done */
export function folderActions(prefix, { readable, writable }, done) {
  const mayDelete = prefix !== "" && covers(readable, prefix) && covers(writable, prefix);
  return [
    h("span", prefix ? "mono grow" : "muted grow", quote(prefix) || "All keys"),
    within(readable, prefix).length > 0 && button("Export", () => exportFolder(prefix, readable)),
    mayDelete && button("Delete prefix", () => deleteFolder(prefix, done), "bad"),
  ];
}

/** @param {Bytes} prefix @param {string} effect */
const slashWarning = (prefix, effect) =>
  /[^/]$/.test(prefix) && h("p", "note warn", `${quote(prefix)} does not end with /, so ${effect}.`);

/** @param {Bytes} prefix */
const scope = (prefix) => [
  prefix ? h("p", "", "All keys that begin with ", h("strong", "mono", quote(prefix))) : h("p", "", "All keys"),
  slashWarning(prefix, `this includes prefixes such as ${quote(prefix)}2/`),
];

/** @param {Bytes} prefix @param {KeyRange[]} readable */
function exportFolder(prefix, readable) {
  const progress = h("p", { className: "remark", role: "status" });
  /** @param {number} done @param {number} all */
  const report = (done, all) => fill(progress, `Read ${count(done)} of ${plural(all, "key")}…`);
  const ranges = within(readable, prefix);
  /** @param {unknown} error @returns {never} */
  const offerOldData = (error) => {
    if (!(error instanceof ApiError) || [DENIED, UNAUTHENTICATED].includes(error.code)) throw error;
    const message = `The cluster cannot confirm that this member's data is current: ${error.message}`;
    throw new Objection(message, "Export anyway", async () => save(await countKeys(ranges, closed)));
  };
  const act = async () => save(await countKeys(ranges, closed, false).catch(offerOldData));
  /** @param {{ keys: number, revision: string }} counted */
  const save = async (counted) => {
    const reading = exported(prefix, ranges, counted, report, closed);
    const { parts, keys, revision } = await reading.finally(() => fill(progress));
    const name = `${prefix.match(/\w+/g)?.join("-").slice(0, 100) ?? "keys"}-${revision}.json`;
    download(name, parts);
    tell("Exported", h("p", "", `${name} has ${plural(keys, "key")}, as of revision ${revision}.`));
  };
  const closed = ask(
    { title: "Export this prefix", verb: "Export", act },
    ...scope(prefix),
    !covers(readable, prefix) && h("p", "note warn", "The file will contain only keys you have permission to read."),
    note(`The file contains keys and values at a single revision and is not encrypted. The limits are ${LIMITS}.`),
    progress,
  );
}

/** @param {Bytes} prefix @param {() => void} done */
function deleteFolder(prefix, done) {
  const [keys, amount] = [prefixRange(prefix), h("div")];
  /** The count that the user sees. @type {{ keys: number, revision: string } | undefined} */
  let shown;
  const recount = async () => {
    shown = await countKeys([keys], closed);
    return [h("p", "figure", plural(shown.keys, "key"))];
  };
  /** @param {boolean} acceptsChanges Whether counted keys may have new values. @returns {Promise<void>} */
  const remove = async (acceptsChanges) => {
    if (!shown) {
      fill(amount, ...(await recount()));
      throw new Error("Check the number of keys first. Nothing was deleted.");
    }
    if (shown.keys > MAX_KEYS) throw new Error("This prefix has too many keys. Use etcdctl del --prefix.");
    await refuseObjectsIn(prefix, closed);
    // No key may be deleted that was not counted.
    const next = String(BigInt(shown.revision) + 1n);
    const limit = acceptsChanges ? { target: "CREATE", create_revision: next } : { target: "MOD", mod_revision: next };
    const compare = [{ ...rangeFields(keys), result: "LESS", ...limit }];
    const success = [{ request_delete_range: rangeFields(keys) }];
    const { succeeded, responses } = await call("kv/txn", { compare, success }).finally(done);
    if (!succeeded) {
      fill(amount, ...(await recount()));
      const message = "Another client has added or changed keys. Nothing was deleted. Check the updated count.";
      throw new Objection(message, "Also delete changed keys", () => remove(true));
    }
    const deleted = plural(number(responses?.[0].response_delete_range?.deleted), "key");
    tell("Deleted", h("p", "", `Deleted ${deleted} with prefix `, h("strong", "mono", quote(prefix))));
  };
  const closed = ask(
    { title: "Delete all keys with this prefix?", verb: "Delete", tone: "danger", act: () => remove(false) },
    ...scope(prefix),
    amount,
    note(`The keys are deleted in one transaction (limit: ${count(MAX_KEYS)}). To keep a copy, export them first.`),
  );
  load(amount, recount());
}

/** @param {Import} work */
function outcome({ pairs, prefix, done, skipped }) {
  const place = prefix ? ` into ${quote(prefix)}` : "";
  const kept = skipped ? `, and skipped ${count(skipped)} that already existed` : "";
  return `Wrote ${count(done - skipped)} of ${plural(pairs.length, "key")}${place}${kept}.`;
}

/** The place where an import has stopped. @param {Import} work */
function remainder({ pairs, prefix, done, unsure }) {
  const first = quote(prefix + pairs[done].key);
  if (!unsure) return `The file's keys from ${first} onwards were not written.`;
  return `The next ${plural(unsure, "key")}, starting at ${first}, may have been written. Later keys were not.`;
}

/** @param {Pair[]} pairs */
const lacksValues = (pairs) => pairs.length > 0 && pairs.every(({ value }) => value === "");

/** The ways in which a file may differ from the keys that it was made from. @param {ExportFile} file */
function doubts({ pairs, missing }) {
  const leased = pairs.filter((pair) => pair.hasLease).length;
  return [
    leased > 0 && `${plural(leased, "key")} had a lease. Imported keys have none, so they do not expire.`,
    missing > 0 && `This file is incomplete: it is missing ${plural(missing, "key")} under its prefix.`,
    lacksValues(pairs) && "No key in this file has a value, as in the output of --keys-only.",
  ].map((text) => text && h("p", "note warn", text));
}

/** A word such as "true" is valid base64, so a file that was edited by hand may mean other bytes. @param {ExportFile} file */
function binaryValues({ prefix, pairs }) {
  const binary = pairs.filter(({ value }) => toText(value) === undefined);
  if (!binary.length) return [];
  const examples = binary.slice(0, SHOWN_VALUES).map(({ key, value }) => {
    const shown = quote(value.slice(0, SHOWN_BYTES)) + (value.length > SHOWN_BYTES ? "…" : "");
    return h("p", "mono", `${quote(prefix + key)} = ${shown}`);
  });
  const amount = plural(binary.length, "value is", "values are");
  return [h("p", "note warn", `${amount} not text. If you edited the file, encode values as base64.`), ...examples];
}

/** An example of the new names. @param {ExportFile} file @param {Bytes} folder */
function preview({ prefix, pairs }, folder) {
  const last = pairs.at(-1);
  if (!last) return [];
  const [before, after] = [prefix, folder].map((start) => h("strong", "mono", quote(start + last.key)));
  const isJoined = folder !== prefix && pairs.some(({ key }) => !key.startsWith("/"));
  return [
    h("p", "", "For example, ", before, " becomes ", after),
    isJoined && slashWarning(folder, "key names are appended without a separator"),
  ];
}

/** @param {() => void} done */
export function importFolder(done) {
  const file = h("input", { type: "file", accept: ".json,application/json", required: true });
  const target = h("input", { className: "mono", name: "folder", spellcheck: false });
  const overwrite = h("input", { type: "checkbox", name: "overwrite" });
  const [summary, names] = [h("div", "stack remark"), h("div", "stack remark")];
  const progress = h("p", { className: "remark", role: "status" });
  /** @type {ReturnType<typeof readExport> | undefined} */
  let content;
  /** It stays after a failure, so that the next attempt continues it. @type {Import | undefined} */
  let work;
  let isTyped = false;
  target.addEventListener("input", () => {
    isTyped = true;
  });

  /** @param {ExportFile} read */
  const describe = (read) => {
    if (!isTyped) target.value = quote(read.prefix);
    const showNames = () => fill(names, ...preview(read, unquote(target.value)));
    target.oninput = showNames;
    showNames();
    return [h("p", "figure", plural(read.pairs.length, "key")), ...doubts(read), ...binaryValues(read)];
  };
  file.onchange = () => {
    target.oninput = null;
    fill(names);
    content = file.files?.[0] && readExport(file.files[0]);
    if (!content) return fill(summary);
    // A slow file must not replace the description of the next one.
    file.disabled = true;
    const described = content.then(describe).finally(() => {
      file.disabled = false;
    });
    load(summary, described);
  };
  const act = async () => {
    if (file.disabled && !work) throw new Error("The file was still being read. Check the prefix and try again.");
    if (work || !overwrite.checked || !lacksValues((await content)?.pairs ?? [])) return write();
    throw new Objection("This would erase the values of existing keys.", "Erase values", write);
  };
  const write = async () => {
    work ??= new Import((await content)?.pairs ?? [], unquote(target.value), overwrite.checked);
    for (const field of [file, target, overwrite]) field.disabled = true;
    try {
      const { pairs, prefix } = work;
      fill(progress, "Checking the keys…");
      if (!work.done) await refuseObjects(pairs.map(({ key, value }) => ({ key: prefix + key, value })));
      while (work.done < work.pairs.length && !closed.aborted) {
        fill(progress, outcome(work));
        await work.step();
      }
    } catch (error) {
      const report = `${messageOf(error).replace(/\.$/, "")}. ${outcome(work)} ${remainder(work)}`;
      if (closed.aborted) tell("Import stopped", h("p", "", report));
      if (!work.done && !work.unsure) {
        work = undefined;
        for (const field of [file, target, overwrite]) field.disabled = false;
      }
      throw new Error(report);
    } finally {
      fill(progress);
      done();
    }
    if (work.done === work.pairs.length) tell("Imported", h("p", "", outcome(work)));
    else tell("Import stopped", h("p", "", `${outcome(work)} ${remainder(work)}`));
  };
  const closed = ask(
    { title: "Import keys", verb: "Import", act },
    h("label", "", "Exported file", file),
    summary,
    h("label", "", "Destination prefix", target),
    names,
    h("label", "row", overwrite, "Overwrite existing keys and detach their leases"),
    note(`The limits are ${LIMITS}. Imports are not atomic, so cancelling or an error leaves a partial import.`),
    progress,
  );
}

// The objects that Kubernetes stores as protobuf. Type and metadata get their names, and so do all fields of the common
// kinds. Other fields keep their numbers, and their types are guessed.

import { toHex, toText } from "./bytes.js";
import { KINDS, MESSAGES } from "./kinds.js";

/** @typedef {{ name: string, value?: string, children?: Field[] }} Field */
/** @typedef {{ number: number, value: Bytes | bigint }} RawField */
/** @typedef {Record<number, string[] | undefined>} Names The name and the type of each field, as in kinds.js. */

const MAGIC = "k8s\0";
const MAX_DEPTH = 24;

/** @param {string} table */
const rows = (table) => Array.from(table.trim().split("\n"), (line) => line.split(" "));
/** @param {string[]} fields @returns {Names} */
const namesOf = (fields) =>
  Object.fromEntries(fields.map((field) => field.split(":")).map(([number, ...rest]) => [number, rest]));

const NAMES = new Map(rows(MESSAGES).map(([message, ...fields]) => [message, namesOf(fields)]));
const NAMES_OF_KINDS = new Map(
  rows(KINDS).map(([version, kind, message]) => [`${version} ${kind}`, NAMES.get(message)]),
);
const TYPE = namesOf(["1:apiVersion:text", "2:kind:text"]);
const ANY_KIND = namesOf(["1:metadata:meta.ObjectMeta"]);

/** The fields of an object. `undefined` if the value is none. @param {Bytes} value */
export function kubernetesFields(value) {
  const envelope = value.startsWith(MAGIC) ? split(value.slice(MAGIC.length)) : undefined;
  const [type, object] = [1, 2].map((number) => split(bytesOf(envelope, number)));
  if (!type?.length || !object) return undefined;
  const names = NAMES_OF_KINDS.get(`${bytesOf(type, 1)} ${bytesOf(type, 2)}`) ?? ANY_KIND;
  return [...describe(type, TYPE, 0), ...describe(object, names, 0)];
}

/** The fields of a message. `undefined` if the bytes are none. @param {Bytes} bytes */
function split(bytes) {
  let at = 0;
  const varint = () => {
    let value = 0n;
    for (let shift = 0n; shift < 70n && at < bytes.length; shift += 7n) {
      const byte = bytes.charCodeAt(at++);
      value |= BigInt(byte & 0x7f) << shift;
      if (byte < 0x80) return value;
    }
    return undefined;
  };
  /** @type {RawField[]} */
  const fields = [];
  while (at < bytes.length) {
    const tag = Number(varint() ?? 0);
    const [number, wireType] = [Math.floor(tag / 8), tag % 8];
    const value = wireType === 0 || wireType === 2 ? varint() : { 1: 8n, 5: 4n }[wireType];
    if (number === 0 || value === undefined) return undefined;
    const start = at;
    if (wireType !== 0) at += Number(value);
    fields.push({ number, value: wireType === 0 ? BigInt.asIntN(64, value) : bytes.slice(start, at) });
  }
  return at === bytes.length ? fields : undefined;
}

/** @param {RawField[] | undefined} fields @param {number} number */
function bytesOf(fields, number) {
  const value = fields?.find((field) => field.number === number)?.value;
  return typeof value === "string" ? value : "";
}

/** @param {RawField[]} fields @param {number} number */
const numberOf = (fields, number) => Number(fields.find((field) => field.number === number)?.value ?? 0);

/** @param {Bytes} bytes */
const textOf = (bytes) => toText(bytes) ?? `0x${toHex(bytes, "")}`;

/** @param {RawField[]} raw @param {Names} names @param {number} depth */
function describe(raw, names, depth) {
  /** @type {Field[]} */
  const fields = [];
  for (const { number, value } of raw) {
    const [name, type] = names[number] ?? [String(number), ""];
    const entry = type.startsWith("*") && typeof value === "string" && split(value);
    if (entry) {
      if (fields.at(-1)?.name !== name) fields.push({ name, children: [] });
      const content = contentOf(bytesOf(entry, 2), type.slice(1), depth + 1);
      fields.at(-1)?.children?.push({ name: textOf(bytesOf(entry, 1)), value: "", ...content });
    } else if (value !== 0n || name !== "generation") {
      const content = contentOf(value, type, depth);
      if (content) fields.push({ name, ...content });
    }
  }
  return fields;
}

/**
 * Kubernetes also encodes the texts and times that are not set. They have no content.
 * @param {Bytes | bigint} value @param {string} type @param {number} depth @returns {Omit<Field, "name"> | undefined}
 */
function contentOf(value, type, depth) {
  if (typeof value === "bigint") return { value: String(type === "flag" ? value !== 0n : value) };
  const names = NAMES.get(type);
  if (!value && !names) return type === "texts" ? { value: '""' } : undefined;
  const isText = type.startsWith("text") || depth > MAX_DEPTH || (!type && isPlainText(value));
  const inner = isText ? undefined : split(value);
  if (!inner) return { value: textOf(value) };
  if (type === "time") return { value: timeOf(inner) };
  if (type === "quantity") return { value: textOf(bytesOf(inner, 1)) };
  if (type === "either") return { value: textOf(bytesOf(inner, 3)) || String(numberOf(inner, 2)) };
  const children = describe(inner, names ?? {}, depth + 1);
  return children.length ? { children } : names && { value: "{}" };
}

/** Short words often are valid messages by chance. Messages with a text as field 1 begin with a line feed. @param {Bytes} bytes */
const isPlainText = (bytes) => !bytes.startsWith("\n") && toText(bytes) !== undefined;

/** @param {RawField[]} time */
function timeOf(time) {
  return new Date(numberOf(time, 1) * 1000).toJSON()?.replace(".000", "") ?? "invalid time";
}

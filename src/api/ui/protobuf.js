// The objects that Kubernetes stores as protobuf. Type and metadata are the same for all kinds, and get their names.
// Other fields keep their numbers, and their types are guessed.

import { toHex, toText } from "./bytes.js";

/** @typedef {{ name: string, value?: string, children?: Field[] }} Field */
/** @typedef {{ number: number, value: Bytes | bigint }} RawField */
/** @typedef {Record<number, [name: string, type?: "text" | "time" | "map" | "flag" | Schema]>} Names */
/** @typedef {{ names: Names }} Schema */

const MAGIC = "k8s\0";
const MAX_DEPTH = 24;

// The numbers are those of k8s.io/apimachinery, pkg/apis/meta/v1/generated.proto.
/** @type {Names} */
const OWNER = {
  1: ["kind", "text"],
  3: ["name", "text"],
  4: ["uid", "text"],
  5: ["apiVersion", "text"],
  6: ["controller", "flag"],
  7: ["blockOwnerDeletion", "flag"],
};
/** @type {Names} */
const MANAGED = {
  1: ["manager", "text"],
  2: ["operation", "text"],
  3: ["apiVersion", "text"],
  4: ["time", "time"],
  6: ["fieldsType", "text"],
  7: ["fieldsV1", { names: { 1: ["raw", "text"] } }],
  8: ["subresource", "text"],
};
/** @type {Names} */
const METADATA = {
  1: ["name", "text"],
  2: ["generateName", "text"],
  3: ["namespace", "text"],
  4: ["selfLink", "text"],
  5: ["uid", "text"],
  6: ["resourceVersion", "text"],
  7: ["generation"],
  8: ["creationTimestamp", "time"],
  9: ["deletionTimestamp", "time"],
  10: ["deletionGracePeriodSeconds"],
  11: ["labels", "map"],
  12: ["annotations", "map"],
  13: ["ownerReferences", { names: OWNER }],
  14: ["finalizers", "text"],
  17: ["managedFields", { names: MANAGED }],
};

/** The fields of an object. `undefined` if the value is none. @param {Bytes} value */
export function kubernetesFields(value) {
  const envelope = value.startsWith(MAGIC) ? split(value.slice(MAGIC.length)) : undefined;
  const [type, object] = [1, 2].map((number) => split(bytesOf(envelope, number)));
  if (!type?.length || !object) return undefined;
  return [
    ...describe(type, { 1: ["apiVersion", "text"], 2: ["kind", "text"] }, 0),
    ...describe(object, { 1: ["metadata", { names: METADATA }] }, 0),
  ];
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

/** @param {Bytes} bytes */
const textOf = (bytes) => toText(bytes) ?? `0x${toHex(bytes, "")}`;

/** Kubernetes also encodes empty fields, which are left out here. @param {RawField[]} raw @param {Names} names @param {number} depth */
function describe(raw, names, depth) {
  /** @type {Field[]} */
  const fields = [];
  for (const { number, value } of raw.filter((field) => field.value !== "")) {
    const [name, type] = names[number] ?? [String(number)];
    if (typeof value === "bigint") {
      if (value !== 0n || name !== "generation")
        fields.push({ name, value: String(type === "flag" ? value !== 0n : value) });
      continue;
    }
    const inner = type === "text" || depth > MAX_DEPTH || (!type && isPlainText(value)) ? undefined : split(value);
    if (!inner) fields.push({ name, value: textOf(value) });
    else if (type === "time") fields.push({ name, value: timeOf(inner) });
    else if (type === "map") {
      if (fields.at(-1)?.name !== name) fields.push({ name, children: [] });
      fields.at(-1)?.children?.push({ name: textOf(bytesOf(inner, 1)), value: textOf(bytesOf(inner, 2)) });
    } else {
      const children = describe(inner, typeof type === "object" ? type.names : {}, depth + 1);
      if (children.length) fields.push({ name, children });
    }
  }
  return fields;
}

/** Short words often are valid messages by chance. Messages with a text as field 1 begin with a line feed. @param {Bytes} bytes */
const isPlainText = (bytes) => !bytes.startsWith("\n") && toText(bytes) !== undefined;

/** @param {RawField[]} time */
function timeOf(time) {
  const seconds = time.find((field) => field.number === 1)?.value ?? 0;
  return new Date(Number(seconds) * 1000).toJSON()?.replace(".000", "") ?? "invalid time";
}

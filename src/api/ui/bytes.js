// Byte strings, and their forms as text. Keys and values need not be UTF-8.

/** Sorts behind every key. */
export const END = "\u0100";
/** @type {KeyRange} */
export const ALL_KEYS = { from: "\0", to: END };

const decoder = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });
const encoder = new TextEncoder();

/** @param {Bytes} bytes */
export function toArray(bytes) {
  const array = new Uint8Array(bytes.length);
  for (let at = 0; at < bytes.length; at++) array[at] = bytes.charCodeAt(at);
  return array;
}

/** @param {string} text @returns {Bytes} */
export function fromText(text) {
  return Array.from(encoder.encode(text), (byte) => String.fromCharCode(byte)).join("");
}

/** The text, if the bytes are UTF-8 without control characters other than white space. @param {Bytes} bytes */
export function toText(bytes) {
  try {
    const text = decoder.decode(toArray(bytes));
    return /[^\P{Cc}\t\n\r]/u.test(text) ? undefined : text;
  } catch {
    return undefined;
  }
}

/** @param {Bytes} bytes */
export function toHex(bytes, separator = " ") {
  return Array.from(bytes, (byte) => byte.charCodeAt(0).toString(16).padStart(2, "0")).join(separator);
}

/** @param {string} text @returns {Bytes} */
export function fromHex(text) {
  const digits = text.replace(/\s/g, "");
  if (digits.length % 2 || /[^0-9a-f]/i.test(digits)) throw new Error("Hex requires two digits per byte.");
  return digits.replace(/../g, (pair) => String.fromCharCode(Number.parseInt(pair, 16)));
}

/**
 * One line that `unquote` turns into the same bytes. Invisible characters become `\xNN`, and so do spaces at its ends.
 * @param {Bytes} bytes
 */
export function quote(bytes) {
  const escaped = (/** @type {Bytes} */ some) => `\\x${toHex(some, "\\x")}`;
  const doubled = bytes.replaceAll("\\", "\\\\");
  const text = toText(doubled);
  if (text === undefined) return doubled.replace(/[^ -~]+|^ | $/g, escaped);
  return text.replace(/(?:(?! )[\p{C}\p{Z}])+|^ | $/gu, (found) => escaped(fromText(found)));
}

/** Names the characters that reorder the text around them, or that hide in it. @param {string} text */
export function revealed(text) {
  const name = (/** @type {string} */ found) =>
    `⟨U+${found.charCodeAt(0).toString(16).toUpperCase().padStart(4, "0")}⟩`;
  return text.replace(/[\p{Bidi_Control}\u200b\u2060\ufeff]/gu, name);
}

/** @param {string} text @returns {Bytes} */
export function unquote(text) {
  return fromText(text).replace(/\\(?:\\|x([0-9a-fA-F]{2}))/g, (_, pair) => (pair ? fromHex(pair) : "\\"));
}

/** @param {Bytes} prefix @returns {KeyRange} */
export function prefixRange(prefix) {
  const stem = prefix.replace(/\xff+$/, "");
  const next = String.fromCharCode(stem.charCodeAt(stem.length - 1) + 1);
  return { from: prefix || ALL_KEYS.from, to: stem ? stem.slice(0, -1) + next : END };
}

/** The fields of a request for these keys. @param {KeyRange} range */
export function rangeFields({ from, to }) {
  return { key: btoa(from), range_end: btoa(to === END ? "\0" : to) };
}

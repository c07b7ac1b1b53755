// JSON as text. The layout changes only white space, because parsing and printing would round large numbers, reorder
// keys, drop repeated ones and rewrite escapes.

const MAX_INDENT = 32;
/** The tokens of valid JSON. An empty object or array is one token. */
export const JSON_TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|\{\s*\}|\[\s*\]|[^\s"{}[\],:]+|\S/g;

/** The tokens of any text. A string without an end takes the rest of its line. */
const ANY_TOKEN = /"[^"\\\n]*(?:\\.[^"\\\n]*)*"?|[^ \t\r\n"{}[\],:]+|[^ \t\r\n]/g;
const EXPECTED = { value: "a value", name: "a name in double quotes", colon: '":"' };

/** Only objects and arrays count, so that a plain number stays text. @param {string} text */
export const isJson = (text) => parsed(text) instanceof Object;

/** `undefined` if the text is not JSON. @param {string} text @returns {unknown} */
function parsed(text) {
  try {
    return JSON.parse(text);
  } catch {
    return undefined;
  }
}

/** @param {string} json */
const tokens = (json) => Array.from(json.matchAll(JSON_TOKEN), ([token]) => token.replace(/^([{[])\s+/, "$1"));

/** @param {string} json */
export const compact = (json) => tokens(json).join("");

/** @param {string} json */
export function indent(json) {
  let [depth, text] = [0, ""];
  const newLine = () => `\n${"  ".repeat(Math.min(depth, MAX_INDENT))}`;
  for (const token of tokens(json)) {
    const step = Number(token === "{" || token === "[") - Number(token === "}" || token === "]");
    depth += step;
    if (step < 0) text += newLine();
    text += token === ":" ? ": " : token;
    if (step > 0 || token === ",") text += newLine();
  }
  return text;
}

/**
 * The first place where a text is not JSON. The errors of `JSON.parse` differ between browsers, and some name no place.
 * @param {string} text @returns {{ start: number, end: number, message: string } | undefined}
 */
export function firstMistake(text) {
  if (parsed(text) !== undefined) return undefined;
  /** The brackets that are still to come. @type {string[]} */
  const closers = [];
  /** @type {"value" | "name" | "colon" | "comma"} */
  let state = "value";
  let mayClose = false;
  const expected = () => {
    if (state !== "comma") return `Expected ${EXPECTED[state]}`;
    return closers.length ? `Expected "," or "${closers.at(-1)}"` : "Expected the end of the text";
  };
  /** @param {number} start @param {number} length @param {string} cause */
  const mistake = (start, length, cause) => {
    const lines = text.slice(0, start).split("\n");
    const place = `Line ${lines.length}, column ${[...lines[lines.length - 1]].length + 1}`;
    return { start, end: start + length, message: `${place}: ${cause}.` };
  };
  for (const { 0: token, index } of text.matchAll(ANY_TOKEN)) {
    const isString = token.startsWith('"');
    if (mayClose && token === closers.at(-1)) {
      closers.pop();
      state = "comma";
    } else if (state === "comma" && token === "," && closers.length) state = closers.at(-1) === "}" ? "name" : "value";
    else if (state === "colon" && token === ":") state = "value";
    else if (state === "value" && (token === "{" || token === "[")) {
      closers.push(token === "{" ? "}" : "]");
      state = token === "{" ? "name" : "value";
    } else if (state !== "value" && !(state === "name" && isString)) return mistake(index, token.length, expected());
    else if (parsed(token) === undefined) {
      const ofString = "This string is unterminated, or has an invalid escape or control character";
      return mistake(index, token.length, isString ? ofString : expected());
    } else state = state === "name" ? "colon" : "comma";
    mayClose = state === "comma" || token === "{" || token === "[";
  }
  return mistake(text.length, 0, expected());
}

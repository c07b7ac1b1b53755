// The field for a value. It takes any bytes, as text or as hex, and changes none that the user has not changed.

import { fromHex, fromText, revealed, toHex, toText } from "./bytes.js";
import { button, fill, h, messageOf, note } from "./dom.js";
import { compact, firstMistake, indent, isJson } from "./json.js";

/**
 * Browsers turn each line end of a field into "\n". So a text can be edited only if its line ends are all alike.
 * @param {Bytes} bytes
 */
function editable(bytes) {
  const text = toText(bytes);
  if (text === undefined) throw new Error("This value is not text, so it can be edited only as hex.");
  const lineEnd = text.includes("\r") ? "\r\n" : "\n";
  const lines = text.split(lineEnd);
  if (lines.some((line) => /[\r\n]/.test(line))) {
    throw new Error("This text has mixed line endings, so it can be edited only as hex.");
  }
  return { text: lines.join("\n"), lineEnd };
}

/**
 * Whether the user means a text to be JSON. Templates and INI files also begin with brackets, so the old value decides.
 * @param {Bytes} old
 */
export function jsonTest(old) {
  const wasJson = isJson(toText(old) ?? "");
  return (/** @type {string} */ text) => wasJson || (!old && /^\s*(\{|\[\s*[[{"\d])/.test(text));
}

/** A new line gets the margin of the line before it, and more behind an opening bracket. @param {HTMLTextAreaElement} area */
function breakLine(area) {
  const before = area.value.slice(0, area.selectionStart);
  const line = before.slice(before.lastIndexOf("\n") + 1);
  const margin = line.slice(0, line.length - line.trimStart().length) + (/[{[]$/.test(line.trimEnd()) ? "  " : "");
  // Only this way of inserting keeps the browser's undo.
  return document.execCommand("insertText", false, `\n${margin}`);
}

/** @param {Bytes} value */
export function valueField(value) {
  const area = h("textarea", { rows: 14, spellcheck: false });
  const hex = h("input", { type: "checkbox" });
  const remark = h("div", "remark");
  const verdict = h("div", { className: "row end grow verdict", role: "status" });
  const meansJson = jsonTest(value);
  let lineEnd = "\n";
  const textBytes = () => fromText(area.value.replaceAll("\n", lineEnd));

  /** Stays with hex if the bytes are no text. @param {() => Bytes} read */
  const showText = (read) => {
    try {
      const { text, lineEnd: found } = editable(read());
      [area.value, lineEnd] = [text, found];
      fill(
        remark,
        found !== "\n" && note("CRLF line endings are preserved."),
        revealed(text) !== text && h("p", "note warn", "This text has invisible characters. Select Hex to see them."),
      );
    } catch (error) {
      hex.checked = true;
      fill(remark, note(messageOf(error)));
    }
  };
  /** @param {string} label @param {(json: string) => string} layOut */
  const layoutButton = (label, layOut) =>
    button(label, () => {
      area.value = layOut(area.value) + (area.value.endsWith("\n") ? "\n" : "");
      area.dispatchEvent(new Event("input", { bubbles: true }));
    });
  const layouts = [layoutButton("Indent JSON", indent), layoutButton("One line", compact)];
  const check = () => {
    const isValid = !hex.checked && isJson(area.value);
    for (const layout of layouts) layout.hidden = !isValid;
    const mistake = !hex.checked && !isValid && meansJson(area.value) && firstMistake(area.value);
    if (!mistake) return fill(verdict, isValid && h("span", "good", "Valid JSON"));
    const show = () => {
      // A field scrolls to its cursor when it gets the focus, but not to a selection.
      area.blur();
      area.setSelectionRange(mistake.start, mistake.start);
      area.focus();
      area.setSelectionRange(mistake.start, mistake.end);
    };
    fill(verdict, h("span", "warn", mistake.message), button("Show", show));
  };
  area.oninput = check;
  area.onkeydown = (event) => {
    const isBreak = event.key === "Enter" && !event.isComposing && !hex.checked;
    if (isBreak && meansJson(area.value) && breakLine(area)) event.preventDefault();
  };
  hex.onchange = () => {
    if (hex.checked) area.value = toHex(textBytes());
    else showText(() => fromHex(area.value));
    check();
  };

  showText(() => value);
  if (hex.checked) area.value = toHex(value);
  check();
  const tools = h("div", "row tools", h("label", "row", hex, "Hex"), ...layouts, verdict);
  const element = h("div", "stack", h("label", "", "Value", area), tools, remark);
  return { element, area, read: () => (hex.checked ? fromHex(area.value) : textBytes()) };
}

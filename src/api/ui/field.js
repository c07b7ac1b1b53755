// The field for a value. It takes any bytes, as text or as hex, and changes none that the user has not changed.

import { fromHex, fromText, revealed, toHex, toText } from "./bytes.js";
import { button, fill, h, messageOf, note } from "./dom.js";
import { indent, isJson } from "./value.js";

/**
 * Browsers turn each line end of a field into "\n". So a text can be edited only if its line ends are all alike.
 * @param {Bytes} bytes
 */
function editable(bytes) {
  const text = toText(bytes);
  if (text === undefined) throw new Error("These bytes are not text, so they can be edited only as hex.");
  const lineEnd = text.includes("\r") ? "\r\n" : "\n";
  const lines = text.split(lineEnd);
  if (lines.some((line) => /[\r\n]/.test(line))) {
    throw new Error("This text has line ends of different kinds, so it can be edited only as hex.");
  }
  return { text: lines.join("\n"), lineEnd };
}

/** @param {Bytes} value */
export function valueField(value) {
  const area = h("textarea", { rows: 14, spellcheck: false });
  const hex = h("input", { type: "checkbox" });
  const remark = h("div", "remark");
  let lineEnd = "\n";
  const textBytes = () => fromText(area.value.replaceAll("\n", lineEnd));

  /** Stays with hex if the bytes are no text. @param {() => Bytes} read */
  const showText = (read) => {
    try {
      const { text, lineEnd: found } = editable(read());
      [area.value, lineEnd] = [text, found];
      fill(
        remark,
        found !== "\n" && note("Lines end with CR LF, and keep that."),
        revealed(text) !== text && h("p", "note warn", "This text has invisible characters. Hex shows them."),
      );
    } catch (error) {
      hex.checked = true;
      fill(remark, note(messageOf(error)));
    }
  };
  const indentJson = button("Indent JSON", () => {
    area.value = indent(area.value) + (area.value.endsWith("\n") ? "\n" : "");
    area.dispatchEvent(new Event("input", { bubbles: true }));
  });
  const offerIndent = () => {
    indentJson.hidden = hex.checked || !isJson(area.value);
  };
  area.oninput = offerIndent;
  hex.onchange = () => {
    if (hex.checked) area.value = toHex(textBytes());
    else showText(() => fromHex(area.value));
    offerIndent();
  };

  showText(() => value);
  if (hex.checked) area.value = toHex(value);
  offerIndent();
  const tools = h("div", "row", h("label", "row", hex, "Hex"), indentJson);
  const element = h("div", "stack", h("label", "", "Value", area), tools, remark);
  return { element, area, read: () => (hex.checked ? fromHex(area.value) : textBytes()) };
}

"""JSON in the editor."""

from selenium.webdriver import Keys

from .browser import PageTest

# Parsing and printing would change each of these.
NUMBERS = "[12345678901234567890123,1.10,-0,1E+400]"
STRING = r'"\u00e4\/ ä  { }, [\"a\": \\"'
COMPACT = f'{{"b":{NUMBERS},"2":{STRING},"1":{{}},"b":[]}}'
INDENTED = f"""{{
  "b": [
    12345678901234567890123,
    1.10,
    -0,
    1E+400
  ],
  "2": {STRING},
  "1": {{}},
  "b": []
}}"""
MISTAKES = {
    '{"a": 1,}': "Line 1, column 9: Expected a name in double quotes.",
    "[1,]": "Line 1, column 4: Expected a value.",
    '{"a" 1}': 'Line 1, column 6: Expected ":".',
    '{"a": [[], {}}': 'Line 1, column 14: Expected "," or "]".',
    '{\n"😀": 01}': "Line 2, column 6: Expected a value.",
    '{"a": "b\n}': "Line 1, column 7: This string is unterminated, or has an invalid escape or control character.",
    "{} {}": "Line 1, column 4: Expected the end of the text.",
    '{"a": true': 'Line 1, column 11: Expected "," or "}".',
}


class Editor(PageTest):
    def test_json_is_laid_out_and_checked(self) -> None:
        member = self.machine.member()
        member.put("config", COMPACT)
        self.driver.get(f"{member.page}#/keys?key=config")
        for version, (label, text) in enumerate([("Indent JSON", INDENTED), ("One line", COMPACT)], 2):
            self.click("Edit")
            self.see_all(["Valid JSON"], ".verdict")
            self.click(label)
            self.confirm("Save")
            self.assertEqual(member.get("config"), text.encode())
            self.see(f"Version {version}", ".facts")

        self.click("Edit")
        area = self.find("textarea")
        paste = "arguments[0].value = arguments[1]; arguments[0].dispatchEvent(new Event('input'))"
        for text, message in MISTAKES.items():
            self.driver.execute_script(paste, area, text)
            self.see_all([message], ".verdict span")
        self.assertEqual(self.texts(".tools button:not([hidden])"), ["Show"])
        self.confirm("Cancel")

        self.click("New key")
        self.type("dialog input", "typed")
        self.type("textarea", f'{{{Keys.ENTER}"a": [{Keys.ENTER}1,{Keys.ENTER}two]}}')
        self.click("Create")
        self.see("looks like JSON", "dialog")
        self.assertIsNone(member.get("typed"))
        self.click("Show", ".verdict button")
        self.driver.switch_to.active_element.send_keys("2")
        self.confirm("Create")
        self.assertEqual(member.get("typed"), b'{\n  "a": [\n    1,\n    2]}')

"""The page "Keys"."""

import os
from urllib.parse import quote

from members import DECKLOG, encoded, until
from selenium.webdriver import ActionChains, Keys

from .browser import PageTest


class KeysPage(PageTest):
    def setUp(self) -> None:
        super().setUp()
        self.member = self.machine.member("--max-txn-ops=10000")

    def open(self, key: str = "") -> None:
        self.driver.get(f"{self.member.page}#/keys?key={quote(key)}")

    def test_a_large_store_is_read_in_pages(self) -> None:
        total = int(os.environ.get("DECKLOG_CONSOLE_KEYS", "50000"))
        for start in range(0, total, 10000):
            self.member.put_all([f"/big/{number:07}" for number in range(start, start + 10000)])
        self.member.put_all(["/a", "/big0", "/small/", "/small/x", *(f"/tail/{number}" for number in range(300))])
        self.open()
        self.see_all([f"/ {total + 304:,}", "a", f"big/ {total:,}", "big0", "small/ 2", "tail/ 300"], ".node")
        self.click("big/")
        self.see("0000099", ".node")
        self.click("Show more")
        self.see("0000199", ".node")
        self.assertEqual(len(self.texts(".node")), 206)
        self.type("[type=search]", "/big/004999")
        self.see_all([f"004999{digit}" for digit in range(10)], ".node")
        script = "return performance.getEntriesByType('resource').filter((e) => e.name.includes('/v3/'))"
        self.assertLess(sum(entry["decodedBodySize"] for entry in self.driver.execute_script(script)), 1_000_000)

    def test_changes_appear_by_themselves(self) -> None:
        self.member.put("old", "1")
        self.open()
        self.see_all(["old"], ".node")
        until("watch", lambda: self.member.put("old", "2") and self.texts(".feed tbody tr"))
        self.member.put("new", "first")
        self.member.ctl("del", "old")
        self.see_all(["new"], ".node")
        self.see("deleted old", ".feed tr")
        self.click("new", ".node")
        self.see("first", ".code")
        self.member.put("new", "second")
        self.see("second", ".code")

    def test_a_flood_pauses_the_live_changes(self) -> None:
        self.open()
        keys = [f"flood/{number}" for number in range(10000)]

        def flood() -> bool:
            self.member.put_all(keys)
            return "changing too fast" in self.texts("main")[0]

        self.see("No keys.")
        until("pause", flood)

    def test_leases_have_the_ids_of_etcdctl(self) -> None:
        for lease, shown in [("255", "00000000000000ff"), ("-5", "-000000000000005")]:
            self.member.call("lease/grant", {"ID": lease, "TTL": 600})
            self.assertIn(shown, self.member.ctl("lease", "list").split())
            self.member.put(lease, "", lease)
            self.open(lease)
            self.see(shown, "a.mono")
            self.click("Leases")
            self.see(shown, "td")

    def test_an_edit_never_overwrites_another_change(self) -> None:
        lease = self.member.call("lease/grant", {"TTL": 600})["ID"]
        self.member.put("colour", "blue", lease)
        self.open("colour")
        self.click("Edit")
        self.type("textarea", "red")
        self.member.put("colour", "green", lease)
        self.click("Save")
        self.see("Another client has changed this key", "dialog")
        self.assertEqual(self.member.get("colour"), b"green")
        self.confirm("Cancel")
        self.see("green", ".code")
        self.click("Edit")
        self.type("textarea", "grün")
        self.confirm("Save")
        self.assertEqual(self.member.get("colour"), "grün".encode())
        self.assertEqual(self.member.call("kv/range", {"key": encoded("colour")})["kvs"][0]["lease"], lease)

        self.click("New key")
        self.type("dialog input", "colour")
        self.click("Create")
        self.see("already exists", "dialog")
        self.type("dialog input", "bin\\xff")
        self.confirm("Create")
        self.assertEqual(self.member.get(b"bin\xff"), b"")

    def test_an_edit_survives_a_conflict_and_escape(self) -> None:
        self.member.put("colour", "blue")
        self.open("colour")
        self.click("Edit")
        self.type("textarea", "red")
        ActionChains(self.driver).send_keys(Keys.ESCAPE, Keys.ESCAPE).perform()
        self.see("You have unsaved changes", "dialog")
        self.member.put("colour", "green")
        self.click("Save")
        self.see_all(["- green", "+ red"], "dialog :is(del, ins)")
        self.member.put("colour", "yellow")
        self.click("Overwrite")
        self.see_all(["- yellow", "+ red"], "dialog :is(del, ins)")
        self.assertEqual(self.member.get("colour"), b"yellow")
        self.member.ctl("del", "colour")
        self.click("Overwrite")
        self.confirm("Recreate")
        self.see_all(["red"], ".code")

        self.click("Edit")
        self.type("textarea", "black")
        ActionChains(self.driver).send_keys(Keys.ESCAPE).perform()
        self.confirm("Discard changes")
        self.assertEqual(self.member.get("colour"), b"red")

    def test_configuration_files_keep_their_form(self) -> None:
        for key, value in {"windows": "a\r\nb", "mixed": "a\r\nb\n", "json": '{"id":12345678901234567890}'}.items():
            self.member.put(key, value)
        self.open("windows")
        self.click("Edit")
        self.find("textarea").send_keys("\nc")
        self.confirm("Save")
        self.assertEqual(self.member.get("windows"), b"a\r\nb\r\nc")

        self.click("mixed", ".node")
        self.see("mixed", ".title")
        self.click("Edit")
        self.see("mixed line endings", "dialog")
        self.confirm("Cancel")

        self.click("json", ".node")
        self.see("json", ".title")
        self.click("Edit")
        self.click("Indent JSON")
        self.confirm("Save")
        indented = b'{\n  "id": 12345678901234567890\n}'
        self.assertEqual(self.member.get("json"), indented)
        self.see("Version 2", ".facts")
        self.click("Edit")
        self.type("textarea", '{"broken": ')
        self.click("Save")
        self.see("The old value is valid JSON", "dialog")
        self.assertEqual(self.member.get("json"), indented)
        self.find("textarea").send_keys("1}")
        self.see("Valid JSON", "dialog")
        self.see_all([""], "dialog .fault")
        self.type("textarea", '{"broken": ')
        self.click("Save")
        self.confirm("Save anyway")
        self.assertEqual(self.member.get("json"), b'{"broken": ')

    def test_invisible_characters_are_shown(self) -> None:
        self.member.put("a b", "plain \u202edesrever")
        self.member.put_all(["a b ", "a\u00a0b"])
        self.open("a b")
        self.see_all(["a b", "a b\\x20", "a\\xc2\\xa0b"], ".node")
        self.see_all(["plain ⟨U+202E⟩desrever"], ".code")

    def test_an_edit_keeps_all_other_bytes(self) -> None:
        for key, value in {"binary": bytes(range(256)), "windows": b"a\r\nb", "marked": b"\xef\xbb\xbf\na"}.items():
            self.member.put(key, value)
            self.open(key)
            self.see(key, ".title")
            self.click("Edit")
            self.confirm("Save")
            self.see("Version 2", ".facts")
            self.assertEqual(self.member.get(key), value)

    def test_history_of_an_opened_copy_points_to_earlier_revisions(self) -> None:
        self.member.put("config", "old")
        self.member.ctl("compaction", str(self.member.put("config", "new")))
        saved = self.machine.folder / "saved.db"
        self.member.ctl("snapshot", "save", str(saved))
        self.machine.start("copy", DECKLOG, "open", saved)
        link = self.machine.wait_for_line("copy", r"http://\S+#secret=\w+(?=\n)")
        self.driver.get(link)
        self.see("Temporary copy of")
        self.driver.get(f"{link.partition('#')[0]}#/keys?key=config")
        self.click("History")
        self.see("open an earlier --revision")

    def test_history_restores_changed_and_deleted_values(self) -> None:
        self.member.put("config", "gone")
        self.member.ctl("compaction", str(self.member.put("config", '{"size":1,"id":12345678901234567890}')))
        self.member.put("config", '{"size":2,"id":12345678901234567890}')
        self.open("config")
        self.see('"id": 12345678901234567890', ".code")
        self.click("History")
        self.see_all(['- "size": 1,', '+ "size": 2,'], "del, ins")
        self.see("Older versions were compacted.")
        self.click("Restore this version")
        self.confirm("Restore")
        restored = b'{"size":1,"id":12345678901234567890}'
        self.assertEqual(self.member.get("config"), restored)

        self.click("Delete")
        self.confirm("Cancel")
        self.assertEqual(self.member.get("config"), restored)
        self.click("Delete")
        self.confirm("Delete")
        self.assertIsNone(self.member.get("config"))
        self.click("Show earlier versions")
        self.click("Restore this version")
        self.confirm("Restore")
        self.assertEqual(self.member.get("config"), restored)

    def test_keys_and_values_stay_text(self) -> None:
        markup = "<img src=x onerror=alert(1)>"
        keys = {
            markup.encode(): markup,
            b"\xff\x00": "\\xff\\x00",
            b"a\\x41": "a\\\\x41",
            b"b&key=#%41+": "b&key=#%41+",
        }
        keys["c\u202e\u00e4".encode()] = "c\\xe2\\x80\\xae\u00e4"
        for key, shown in keys.items():
            self.member.put(key, f"<b>{shown}</b>")
        self.open()
        for shown in keys.values():
            self.click(shown, ".node")
            self.see_all([f"<b>{shown}</b>"], ".code")
        self.click("Hex")
        self.see("00000000 3c 62 3e", ".code")
        self.assertEqual(self.texts("main img, main b"), [])
        self.click("Space")
        self.see(markup, "td")
        self.assertEqual(self.texts("main img"), [])

    def test_odd_and_large_values_are_shown(self) -> None:
        values = {
            "cut": b"k8s\0\x0a\xff\xff\xff\xff\x7f",
            "deep": b"[" * 1000 + b"]" * 1000,
            "long": bytes(range(256)) * 5500,
        }
        for (key, value), form in zip(values.items(), ["Hex", "JSON", "Hex"], strict=True):
            self.member.put(key, b"")
            self.member.put(key, value)
            self.open(key)
            self.see(key, ".title")
            self.see_all([form], ".choice [aria-pressed=true]")
            self.click("History")
            self.find("ins")

    def test_the_keyboard_reaches_a_value_and_the_theme(self) -> None:
        self.member.put_all(["a/x", "b/y"])
        self.open()
        self.see_all(["a/ 1", "b/ 1"], ".node")
        self.find("[type=search]").send_keys(Keys.DOWN)
        ActionChains(self.driver).send_keys(Keys.DOWN, Keys.RIGHT).perform()
        self.see("y", ".node")
        ActionChains(self.driver).send_keys(Keys.DOWN, Keys.ENTER).perform()
        self.see("The value is empty.")
        ActionChains(self.driver).send_keys(Keys.LEFT, Keys.LEFT).perform()
        self.see_all(["a/ 1", "b/ 1"], ".node")
        light = self.find("html").value_of_css_property("background-color")
        self.find(".theme").send_keys(Keys.ENTER)
        self.driver.refresh()
        self.find(".theme")
        self.assertNotEqual(self.find("html").value_of_css_property("background-color"), light)

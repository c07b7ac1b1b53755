"""The query of docs/audit.md, with jq."""

import json
import re
import subprocess
import unittest

from members import ROOT, encoded, until

from .servers import ConsoleMachine

MANUAL = ROOT / "docs" / "audit.md"


class Query(unittest.TestCase):
    def test_the_query_finds_each_change_of_a_key(self) -> None:
        machine = self.enterContext(ConsoleMachine())
        audit, key = machine.folder / "audit.log", "/п1"
        member = machine.member(f"--audit-log={audit}")
        exact = key.encode()
        # The bounds have all kinds of base64's letters, and most are not UTF-8.
        bounds = [b"\0", b"/", b"/\xd0", exact[:-1], exact, exact + b"\0", b"/\xd0\xc0", b"0", b"\xfb", b"\xff"]
        changes = []
        for start in bounds:
            for end in [b"", *bounds]:
                changes.append(member.put(key, ""))
                # Each deletion then has a revision, also one that misses the key.
                if start != exact:
                    member.put(start, "")
                deleted = member.call("kv/deleterange", {"key": encoded(start), "range_end": encoded(end)})
                if member.get(key) is None:
                    changes.append(int(deleted["header"]["revision"]))
        last = member.put("last", "")
        until("the last line", lambda: f'"revision":{last}}}' in audit.read_text())

        [query] = re.findall(r"jq -c --arg key \S+ '(.*?)' audit.log", MANUAL.read_text(), re.DOTALL)
        found = subprocess.run(["jq", "-c", "--arg", "key", key, query, audit], check=True, stdout=subprocess.PIPE)
        self.assertEqual(sorted(json.loads(line)["revision"] for line in found.stdout.splitlines()), changes)

"""`decklog ui --read-only`."""

import json
import re

from members import ROOT, encoded, fetch

from .browser import PageTest
from .servers import relayed

KEY = encoded("app/colour")
PUT = {"request_put": {"key": KEY}}
# The only calls that may reach the cluster. None of them can write.
READS = {
    "AuthStatus",
    "LeaseLeases",
    "LeaseTimeToLive",
    "Load",
    "MemberList",
    "MemberStatuses",
    "MoveStatus",
    "PrefixQuotas",
    "Range",
    "RoleGet",
    "RoleList",
    "Search",
    "Space",
    "Status",
    "UserGet",
    "UserList",
    "Watch",
}


def all_paths() -> list[str]:
    """Each path of the JSON gateway and of gRPC. They come from the sources, so that a new one is tested, too."""
    table = (ROOT / "src/api/front/gateway/paths.rs").read_text()
    paths = [f"/{version}/{path}" for path in re.findall(r'\("([\w/-]+)",', table) for version in ("v3", "v3beta")]
    for file in (ROOT / "proto").glob("*.proto"):
        [package] = re.findall(r"^package (\S+);", text := file.read_text(), re.MULTILINE)
        for service, body in re.findall(r"^service (\w+)(.*?)^}", text, re.MULTILINE | re.DOTALL):
            paths += [f"/{package}.{service}/{method}" for method in re.findall(r"rpc (\w+) ?\(", body)]
    return paths


class ReadOnly(PageTest):
    def test_the_server_passes_on_only_reads(self) -> None:
        member = self.machine.member("--enable-v2")
        member.put("app/colour", "blue")
        link = self.machine.ui(member, "--read-only")

        def calls() -> dict[str, str]:
            metrics = fetch(f"{member.url}/metrics").body.decode()
            return dict(re.findall(r'^grpc_server_started_total{(grpc_method=".*)} (\S+)', metrics, re.MULTILINE))

        index, before = member.call("maintenance/status", {})["raftIndex"], calls()
        paths = all_paths()
        self.assertLessEqual({"/v3/kv/put", "/v3/auth/enable", "/etcdserverpb.KV/Txn"}, set(paths))
        for path in paths:
            # The answer to a valid watch has no end.
            if path != "/v3/watch":
                relayed(link, path, {})
        for txn in ({"success": [PUT]}, {"failure": [PUT]}, {"success": [{"request_txn": {"success": [PUT]}}]}):
            refusal = json.loads(relayed(link, "/v3/kv/txn", txn).body)
            self.assertEqual(refusal, {"code": 7, "message": "decklog ui runs with --read-only"})
        for path in ("/v3/kv/txn?a", "/v3/kv/txn/", "/v3/kv/range/../txn", "/v3/kv/%74xn", "/v2/keys/a?value=b"):
            for method in ("POST", "PUT", "DELETE", "GET"):
                self.assertIn(relayed(link, path, {"success": [PUT]}, method).status, (400, 404), path)

        self.driver.get(link)
        self.see("read only", "header")
        self.click("Keys")
        self.click("colour", ".node")
        self.see("blue", ".code")
        self.click("History")
        self.see("current", ".version")
        self.assertEqual(self.texts(".title button"), [])
        self.click("app/", ".node")
        self.see_all(["app/ Export"], ".folder-actions")
        self.assertFalse({"New key", "Import"} & set(self.texts("button")))

        passed = {labels.split('"')[1] for labels, count in calls().items() if count != before[labels]}
        self.assertEqual(passed | {"Watch"}, READS)
        self.assertEqual(member.call("maintenance/status", {})["raftIndex"], index)

"""The search for a part of a name: on a member, and by `decklog ui` on etcd."""

import base64
import json
from collections.abc import Callable
from typing import Any

from members import ETCD, Answer, Member, encoded, fetch

from .browser import PageTest
from .servers import relayed
from .test_access import add_users

PATH = "/v3/console/search"
FLAGS = ("--bcrypt-cost=4", "--max-txn-ops=10000")
PODS = [f"paint/pods/web-{number:04}" for number in range(2500)]

Send = Callable[[object], Answer]


def steps(send: Send, part: bytes, start: bytes = b"", end: bytes = b"", limit: int = 0) -> list[Any]:
    """The responses of a whole search."""
    request = {"part": encoded(part), "from": encoded(start), "to": encoded(end), "limit": limit}
    responses = []
    while True:
        answer = send(request)
        assert answer.status == 200, answer.body
        responses.append(json.loads(answer.body))
        if "next" not in responses[-1]:
            return responses
        request["from"] = responses[-1]["next"]


def found(responses: list[Any]) -> list[bytes]:
    return [base64.b64decode(key) for response in responses for key in response.get("keys", [])]


def fill(member: Member) -> None:
    member.put_all([*PODS, "paint/gone-web-0007", "shared/b-WEB-0007", "shared/c-web-0007", "vault/web-0007"])
    member.put(b"paint/\xff\xfe", "")
    member.ctl("del", "paint/gone-web-0007")
    add_users(member)


class Search(PageTest):
    def expect_search_of_ann(self) -> None:
        self.click("Keys")
        self.type("[name=part]", "Web-0007")
        self.see("2 matches in 2,504 keys.", ".matches")
        self.see_all(["paint/pods/web-0007", "shared/b-WEB-0007"], ".node")
        self.assertEqual(self.texts("mark"), ["web-0007", "WEB-0007"])
        self.click("shared/", ".node")
        self.see_all(["shared/b-WEB-0007"], ".title h2")
        self.see_all(["shared/b-WEB-0007"], ".node[aria-current]")
        self.type("[name=part]", "\\xfe")
        self.see_all(["paint/\\xff\\xfe"], ".node")
        self.type("[name=part]", "web-")
        self.see_all(PODS[:100], ".node")
        self.click("Continue search")
        self.see_all(PODS[:200], ".node")
        self.type("[name=prefix]", "vault/")
        self.see("0 matches in 0 keys. Only key names are searched, not values.", ".matches")

    def expect_limits(self, send: Send) -> None:
        responses = steps(send, b"web-", b"paint/", b"paint0", limit=1 << 40)
        self.assertEqual(found(responses), [pod.encode() for pod in PODS])
        self.assertLessEqual(max(len(response.get("keys", [])) for response in responses), 1000)
        for start, end in [(b"paint/z", b"paint/a"), (b"", b"\0")]:
            self.assertEqual(steps(send, b"web", start, end), [{}])
        for part in ("", "x" * 1025):
            self.assertIn(b"must be 1 to 1024 bytes", send({"part": encoded(part)}).body)

    def test_a_member_searches_within_the_rights(self) -> None:
        member = self.machine.member(*FLAGS)
        fill(member)
        self.driver.get(member.page)
        self.log_in("ann", "sesame")
        self.see("Healthy")
        self.expect_search_of_ann()

        self.assertIn(b"user name is empty", fetch(member.url + PATH, {"part": encoded("web")}).body)
        token = member.call("auth/authenticate", {"name": "ann", "password": "sesame"})["token"]
        link = self.machine.ui(member, "--user=ann:sesame")
        senders: list[Send] = [
            lambda body: fetch(member.url + PATH, body, {"authorization": token}),
            lambda body: relayed(link, PATH, body),
        ]
        for send in senders:
            self.expect_limits(send)
            # Neither the count nor the place to continue may tell of a forbidden key.
            self.assertEqual(steps(send, b"web", b"shared/c"), [{}])
            last = {"keys": [encoded("shared/b-WEB-0007")], "examined": "2"}
            self.assertEqual(steps(send, b"web", b"shared/", limit=1), [last])

    def test_ui_searches_etcd_within_the_rights(self) -> None:
        [member] = self.machine.cluster("a", *FLAGS, program=ETCD)
        fill(member)
        link = self.machine.ui(member, "--user=ann:sesame")
        self.driver.get(link)
        self.expect_search_of_ann()
        self.expect_limits(lambda body: relayed(link, PATH, body))
        self.assertIn(b"permission denied", relayed(link, PATH, {"part": encoded("web")}).body)

    def test_a_step_has_limits_for_work_and_size(self) -> None:
        member = self.machine.member(*FLAGS)
        for start in range(0, 110_000, 10_000):
            member.put_all([f"{number:06}" for number in range(start, start + 10_000)])
        long = [f"long/{number}/{'x' * 100_000}" for number in range(7)]
        member.put_all(long)

        def send(body: object) -> Answer:
            return fetch(member.url + PATH, body)

        examined = [int(response["examined"]) for response in steps(send, b"none")]
        self.assertEqual(sum(examined), 110_007)
        self.assertLessEqual(max(examined), 100_000)
        responses = steps(send, b"x", b"long/")
        self.assertEqual(found(responses), [key.encode() for key in long])
        self.assertLessEqual(max(len(response["keys"]) for response in responses), 3)
        self.driver.get(f"{member.page}#/keys?prefix=1&part=09999")
        self.see_all(["109999"], ".node")

        # The limits of a folder need a store of this size, too.
        member.put("0", "")
        self.driver.get(f"{member.page}#/keys?prefix=0")
        self.click("Delete prefix")
        self.see("100,001 keys", "dialog")
        self.click("Delete", "dialog button")
        self.see("too many keys", "dialog")
        self.confirm("Cancel")
        self.click("Export")
        self.click("Export", "dialog button")
        self.see("exceeds the limits", "dialog")
        self.assertEqual(member.get("0"), b"")

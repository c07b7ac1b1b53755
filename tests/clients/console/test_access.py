"""The console has the rights of its user and no more. Other sites and other local users have none."""

import json
import socket
import subprocess
from typing import Any

from members import DECKLOG, ETCD, Member, encoded, fetch, free_port, until

from .browser import PageTest

PUT = {"success": [{"request_put": {"key": encoded("planted")}}]}


def add_users(member: Member, *flags: str) -> None:
    """ann may change `paint/` and read `shared/a` up to `shared/c`."""
    for command in (
        "put paint/colour blue",
        "put shared/b seen",
        "put shared/c hidden",
        "put vault/key hidden",
        "user add root:secret",
        "user grant-role root root",
        "role add painters",
        "role grant-permission painters readwrite paint/ --prefix",
        "role grant-permission painters read shared/a shared/c",
        "user add ann:sesame",
        "user grant-role ann painters",
        "auth enable",
    ):
        member.ctl(*flags, *command.split())


def survey(link: str) -> list[Any]:
    """The answers of the members to `decklog ui`."""
    site, secret = link.split("#secret=")
    return list(json.loads(fetch(f"{site}members.json", None, {"decklog-secret": secret}).body).values())


def expect_all_answers(link: str) -> None:
    until("status of all members", lambda: all("status" in answer for answer in survey(link)))


class Access(PageTest):
    def expect_rights_of_ann(self) -> None:
        self.click("Keys")
        self.see_all(["paint/ 1", "shared/ 1"], ".node")
        self.click("shared/", ".node")
        self.click("b", ".node")
        self.see("read only", ".title")
        self.assertEqual(self.texts(".title button"), [])
        self.type("[type=search]", "vault/key\n")
        self.see("permission denied", ".detail")
        self.click("Space")
        self.see("paint/", "td")
        self.assertNotIn("vault", self.texts("main")[0])
        self.click("Users")
        self.see_all(
            ["ann painters", "painters read, write prefix paint/ read from shared/a until shared/c"], "tbody tr"
        )

    def test_a_login_has_its_own_rights(self) -> None:
        member = self.machine.member("--bcrypt-cost=4")
        add_users(member)
        self.driver.get(member.page)
        self.log_in("ann", "wrong")
        self.see("authentication failed", ".problem")
        self.log_in("ann", "sesame")
        self.see("Healthy")
        self.expect_rights_of_ann()
        self.assertEqual(self.driver.get_cookies(), [])
        self.click("Log out")
        self.log_in("root", "secret")
        self.see("root root", "tr")
        # A new password ends the token.
        member.ctl("--user=root:secret", "user", "passwd", "root", "--interactive=false", stdin="new\n")
        self.click("Keys")
        self.find("[name=password]")

    def test_ui_acts_as_its_certificate(self) -> None:
        authority, _ = self.machine.certificate("ca")
        certificate, key = self.machine.certificate("server", days=5)
        flags = [f"--cert-file={certificate}", f"--key-file={key}", f"--trusted-ca-file={authority}"]
        [member] = self.machine.cluster("a", *flags, "--client-cert-auth", "--bcrypt-cost=4", scheme="https")
        certificate, key = self.machine.certificate("ann")
        flags = [f"--cacert={authority}", f"--cert={certificate}", f"--key={key}"]
        add_users(member, *flags)
        self.driver.get(self.machine.ui(member, *flags))
        self.see("5 days", ".tile .bad")
        self.assertNotIn("secret", self.driver.current_url)
        self.expect_rights_of_ann()

    def test_ui_sends_credentials_only_over_tls(self) -> None:
        stranger = self.enterContext(socket.create_server(("127.0.0.1", free_port())))
        stranger.setblocking(False)
        plain = f"http://127.0.0.1:{stranger.getsockname()[1]}"
        member = Member("a", "https")
        urls = [f"--listen-client-urls={member.url}", f"--advertise-client-urls={plain}"]
        self.machine.cluster("a", "--auto-tls", *urls)
        for flags in ([], ["--cluster"]):
            expect_all_answers(self.machine.ui(member, "--insecure-skip-tls-verify", *flags))
            self.assertRaises(BlockingIOError, stranger.accept)

    def test_ui_sends_no_password_to_unnamed_servers(self) -> None:
        """As through a tunnel, another program listens at the advertised URLs."""
        stranger = self.enterContext(socket.create_server(("127.0.0.1", free_port())))
        stranger.setblocking(False)
        urls = [f"{scheme}://127.0.0.1:{stranger.getsockname()[1]}" for scheme in ("http", "https")]
        [member] = self.machine.cluster("a", "--bcrypt-cost=4", f"--advertise-client-urls={','.join(urls)}")
        add_users(member)
        token = member.call("auth/authenticate", {"name": "root", "password": "secret"})["token"]
        for login in ("--user=root:secret", f"--auth-jwt-token={token}"):
            expect_all_answers(self.machine.ui(member, login, "--insecure-skip-tls-verify"))
            self.assertRaises(BlockingIOError, stranger.accept)

    def test_ui_logs_in_at_named_and_verified_members(self) -> None:
        first, second = self.machine.cluster("ab", "--bcrypt-cost=4")
        add_users(first)
        link = self.machine.ui(first, "--user=root:secret")
        self.assertIn(f"{second.url} does not use verified TLS", str(survey(link)))
        # The first member asks the second, and needs no password for that.
        self.driver.get(link)
        self.see(f"up {second.url} Decklog", "tr")
        self.assertIn(b"user name is empty", fetch(f"{first.url}/v3/console/members", {}).body)
        for flag in ("--cluster", f"--endpoints={second.url.removeprefix('http://')}"):
            expect_all_answers(self.machine.ui(first, "--user=root:secret", flag))

        authority, _ = self.machine.certificate("ca")
        certificate, key = self.machine.certificate("server")
        member, other = Member("c", "https"), f"https://127.0.0.1:{free_port()}"
        urls = [f"--listen-client-urls={member.url},{other}", f"--advertise-client-urls={other}"]
        self.machine.cluster("c", f"--cert-file={certificate}", f"--key-file={key}", "--bcrypt-cost=4", *urls)
        add_users(member, f"--cacert={authority}")
        expect_all_answers(self.machine.ui(member, "--user=root:secret", f"--cacert={authority}"))

    def test_ui_keeps_its_login_without_a_quorum(self) -> None:
        first, second, last = self.machine.cluster("abc", "--bcrypt-cost=4")
        add_users(first)
        others = f"--endpoints={second.url},{last.url}"
        self.driver.get(self.machine.ui(first, "--user=ann:sesame", others))
        self.click("Keys")
        self.see_all(["paint/ 1", "shared/ 1"], ".node")
        self.click("Cluster")
        # This write shows that the last member has applied the login.
        last.ctl("--user=root:secret", "put", "paint/last", "1")
        self.see("Healthy 3 of 3 members", ".tile")
        for member in (first, second):
            self.machine.kill(member.name)
        self.see("No leader", ".tile")
        self.click("Keys")
        self.see_all(["paint/ 2", "shared/ 1"], ".node")

    def test_an_edit_outlives_its_login(self) -> None:
        member = self.machine.member("--bcrypt-cost=4")
        add_users(member)
        self.driver.get(f"{member.page}#/keys?key=paint/colour")
        self.log_in("ann", "sesame")
        self.click("Edit")
        self.type("textarea", "red")
        # A new password ends the token.
        member.ctl("--user=root:secret", "user", "passwd", "ann", "--interactive=false", stdin="new\n")
        self.click("Save")
        self.log_in("ann", "sesame")
        self.see("authentication failed", "dialog .login")
        self.assertEqual(self.texts("main"), [""])
        self.log_in("ann", "new")
        self.see("logged in again", "dialog")
        self.confirm("Save")
        self.see_all(["red"], ".code")

        self.click("Edit")
        member.ctl("--user=root:secret", "role", "grant-permission", "painters", "read", "paint/", "--prefix")
        self.click("Save")
        self.see("permission denied", "dialog")

    def test_pages_cause_no_refusals_of_their_own(self) -> None:
        audit = self.machine.folder / "audit.log"
        member = self.machine.member("--bcrypt-cost=4", f"--audit-log={audit}")
        member.put("vault/leased", "hidden", member.call("lease/grant", {"TTL": 600})["ID"])
        add_users(member)
        self.driver.get(self.machine.ui(member, "--user=ann:sesame"))
        for page, text in [
            ("Keys", "paint/"),
            ("Space", "shared/"),
            ("Load", "Busiest"),
            ("Users", "ann painters"),
            ("Leases", "Listing leases requires read permission"),
        ]:
            self.click(page, "nav a")
            self.see(text, "main")

        def refused() -> list[str]:
            lines = map(json.loads, audit.read_text().splitlines())
            return [line["call"] for line in lines if line.get("result") == "denied"]

        until("the refusal of the leases", lambda: "LeaseLeases" in refused())
        self.assertEqual(refused(), ["LeaseLeases"])

    def test_ui_renews_its_login_on_etcd(self) -> None:
        [member] = self.machine.cluster("a", "--bcrypt-cost=4", program=ETCD)
        add_users(member)
        self.driver.get(self.machine.ui(member))
        self.see("Restart decklog ui with --user")
        self.driver.get(self.machine.ui(member, "--user=ann:sesame"))
        self.see("requires the root role to show cluster status")
        self.click("Keys")
        self.see_all(["paint/ 1", "shared/ 1"], ".node")
        member.ctl("--user=root:secret", "put", "shared/a", "new")
        self.see_all(["paint/ 1", "shared/ 2"], ".node")
        member.ctl("--user=root:secret", "user", "passwd", "ann", "--interactive=false", stdin="sesame\n")
        self.click("Users")
        self.see("ann painters", "tr")

    def test_ui_refuses_requests_without_its_secret(self) -> None:
        [member] = self.machine.cluster("a")
        site, secret = self.machine.ui(member).split("/ui/#secret=")
        self.assertNotIn(secret, self.machine.ui(member))
        for given in ({}, *({"decklog-secret": wrong} for wrong in ("", secret[:-1], f"{secret}x", "x" * len(secret)))):
            for path, body in [("/v3/kv/txn", PUT), ("/v3/watch", {}), ("/metrics", None), ("/ui/members.json", None)]:
                self.assertEqual(fetch(site + path, body, given).status, 403, path)
        preflight = fetch(f"{site}/v3/kv/txn", None, {"origin": "http://other.example"}, "OPTIONS")
        self.assertEqual((preflight.status, preflight.headers["access-control-allow-origin"]), (403, None))
        self.assertIsNone(member.get("planted"))
        self.driver.get(site)
        self.see("Open the full link")

        admitted = {"decklog-secret": secret}
        for path, invalid, cause in [
            ("/v3/cluster/member/remove", {}, b"does not support this request"),
            ("/v3/kv/range", [], b"expected"),
            ("/v3/watch", "", b"expected"),
        ]:
            self.assertIn(cause, fetch(site + path, invalid, admitted).body)
        self.assertEqual(fetch(f"{site}/v3/kv/txn", PUT, admitted).status, 200)
        self.assertEqual(member.get("planted"), b"")

    def test_ui_says_why_it_cannot_start(self) -> None:
        [member] = self.machine.cluster("a", "--bcrypt-cost=4")
        add_users(member)
        for flags, cause in [
            ([f"--endpoints=127.0.0.1:{free_port()}"], "cannot be reached"),
            ([f"--endpoints={member.url}", "--user=ann:wrong"], "authentication failed"),
            ([f"--endpoints={member.url}", f"--port={member.url.rsplit(':')[-1]}"], "choose another --port"),
        ]:
            ended = subprocess.run([DECKLOG, "ui", *flags], capture_output=True, text=True, timeout=60, check=False)
            self.assertEqual((ended.returncode, ended.stdout), (1, ""))
            self.assertIn(cause, ended.stderr)

    def test_pages_of_other_sites_cannot_write(self) -> None:
        member = self.machine.member("--enable-v2", "--cors=https://friend.example")
        # Any page on another port is of another site.
        [other] = self.machine.cluster("b")
        self.driver.get(f"{other.url}/version")
        script = "return fetch(arguments[0], {method: 'POST', mode: 'no-cors', body: JSON.stringify(arguments[1])})"
        self.driver.execute_script(f"{script}.then(() => 1)", f"{member.url}/v3/kv/txn", PUT)
        for origin in ("null", "http://other.example", f"{member.url}0"):
            for path in ("/v3/kv/txn", "/v2/keys/planted"):
                self.assertEqual(fetch(member.url + path, PUT, {"origin": origin}).status, 403)
        self.assertIsNone(member.get("planted"))
        for origin in (member.url, "https://friend.example"):
            self.assertEqual(fetch(f"{member.url}/v3/kv/txn", PUT, {"origin": origin}).status, 200)
        self.assertEqual(fetch(f"{other.url}/v3/kv/txn", PUT, {"origin": "http://other.example"}).status, 403)

    def test_files_need_the_flag_and_have_a_policy(self) -> None:
        probes = f"http://127.0.0.1:{free_port()}"
        member = self.machine.member(f"--listen-metrics-urls={probes}")
        [plain] = self.machine.cluster("b")
        for url in (plain.page, f"{probes}/ui/", f"{member.peer_url}/ui/", f"{member.page}tsconfig.json"):
            self.assertEqual(fetch(url).status, 404, url)
        self.assertEqual(fetch(member.page, {}).status, 405)
        policy = fetch(member.page).headers["content-security-policy"]
        self.assertNotIn("unsafe", policy)
        for rule in ("default-src 'none'", "frame-ancestors 'none'", "require-trusted-types-for 'script'"):
            self.assertIn(rule, policy)

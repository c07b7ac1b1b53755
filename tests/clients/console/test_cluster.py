"""The page "Cluster"."""

import re
import signal

from members import ETCD, Member, encoded, fetch, until

from .browser import PageTest


def is_leader(member: Member) -> bool:
    status = member.call("maintenance/status", {})
    return bool(status.get("leader") == status["header"]["member_id"])


class ClusterPage(PageTest):
    def test_members_and_faults_are_shown(self) -> None:
        backup = f"--backup-to={self.machine.folder / 'backup'}"
        members = self.machine.cluster("abc", "--enable-ui", backup, "--peer-auto-tls", "--quota-backend-bytes=1000000")
        leader = until("leader", lambda: next(filter(is_leader, members), None))
        lost = next(member for member in members if member is not leader)
        self.driver.get(f"{leader.url}/ui")
        self.see("Healthy 3 of 3 members, no alarms", ".tile")
        self.see("Backup Current", ".tile")
        self.see("of 1 MB", ".tile")
        self.see(f"leader up {leader.url} Decklog", "tr")
        self.assertRegex(" ".join(self.texts(".tile")), r"Certificate 36\d days")

        self.machine.kill(lost.name)
        self.see("Degraded 2 of 3 members", ".tile")

        def shows(pattern: str, selector: str) -> bool:
            leader.try_put("key", "value")
            return any(re.search(pattern, text) for text in self.texts(selector))

        until("lag", lambda: shows(rf"unreachable {lost.url} .* [1-9][\d,]* entr", "tr"))
        until("rate", lambda: shows(r"Puts and deletes [1-9]", ".legend"))
        until("latency", lambda: shows(r"Writes [\d.]+ m?s", ".legend"))

        fetch(f"{leader.url}/v3/kv/put", {"key": encoded("large"), "value": encoded("x" * 1_100_000)})
        self.see(f"Alarm NOSPACE on member {leader.name}.", ".problem")
        self.machine.kill(leader.name)
        self.see("is not responding", ".problem")

    def test_a_follower_shows_all_members(self) -> None:
        members = self.machine.cluster("abc", "--enable-ui")
        leader = until("leader", lambda: next(filter(is_leader, members), None))
        own, lost = (member for member in members if member is not leader)
        self.driver.get(own.page)

        def rows(pattern: str) -> int:
            return sum(bool(re.search(pattern, text)) for text in self.texts("tr"))

        until("full rows", lambda: rows(r" up \S+ Decklog [\d.]+ [\d.,]+ \w*B \d+ entr") == 3)
        self.assertEqual(fetch(f"{own.peer_url}/decklog/status").status, 403)
        self.assertEqual(fetch(f"{own.url}/decklog/status").status, 404)
        self.machine.kill(lost.name)
        until("lag", lambda: leader.try_put("key", "value") and rows(rf"unreachable {lost.url} .* [1-9][\d,]* entr"))

    def test_a_hanging_etcd_is_not_up(self) -> None:
        members = self.machine.cluster("abc", program=ETCD)
        leader = until("leader", lambda: next(filter(is_leader, members), None))
        hanging = next(member for member in members if member is not leader)
        self.driver.get(self.machine.ui(leader))
        self.see("Healthy 3 of 3 members", ".tile")
        self.machine.processes[hanging.name].send_signal(signal.SIGSTOP)
        self.see("2 of 3 members", ".tile")
        self.assertNotIn("Healthy", " ".join(self.texts(".tile")))

    def test_space_groups_keys_at_a_colon(self) -> None:
        member = self.machine.member()
        for key in (b"session:first", b"session:second"):
            member.put(key, b"value")
        self.driver.get(f"{member.page}#/space")
        self.click("session:", ".treemap a")
        self.see("second", "tbody tr:first-child")

    def test_space_shows_how_full_quotas_are(self) -> None:
        member = self.machine.member("--prefix-quota=/teams/*/=4keys,/files/=100kB")
        for key in ("/teams/<b>/1", "/teams/<b>/2", "/teams/c/1"):
            member.put(key, "value")
        for page in (member.page, self.machine.ui(member)):
            self.driver.get(page)
            self.click("Space")
            self.see("/teams/<b>/ 50 % 2 keys 4 keys", "tbody tr:first-child")
            self.see("/files/ 0 % 0 B 100 kB", "tbody tr")

    def test_a_move_is_shown(self) -> None:
        member = self.machine.member()
        self.driver.get(member.page)
        self.see("the members write none", ".tile")
        self.see("Server Decklog", ".tile")
        member.tool("move", "back", "--to=3.5")
        self.see("In progress members may run etcd 3.5.0", ".tile")

    def test_all_pages_work_on_etcd(self) -> None:
        members = self.machine.cluster("ab", "--enable-grpc-gateway=false", program=ETCD)
        for key, value in [("app/colour", "blue"), ("app/colour", "red"), ("app/size", "1"), ("other", "1")]:
            members[0].ctl("put", key, value)
        lease = members[0].ctl("lease", "grant", "600").split()[1]
        self.driver.get(self.machine.ui(members[0]))
        self.see("Healthy 2 of 2 members", ".tile")
        self.see(f"up {members[1].url} etcd 3.5", "tr")
        self.see("WAL fsync", ".legend")
        self.click("Load")
        self.see("etcd does not report")
        self.click("Leases")
        self.see(lease, "td")
        self.click("Users")
        self.see("authentication is off")
        self.click("Space")
        self.see("app/ 66.7 % 2", "tr")
        self.click("app/", "td a")
        self.click("colour", "td a")
        self.click("History")
        self.see_all(["- blue", "+ red"], "del, ins")
        self.click("Restore this version")
        self.confirm("Restore")
        self.assertEqual(members[0].ctl("get", "app/colour"), "app/colour\nblue\n")
        members[0].ctl("del", "app/size")
        self.see_all(["colour"], ".node")
        self.click("Users")
        metrics = f"{members[0].url}/metrics"
        until("end of the watch", lambda: b"etcd_debugging_mvcc_watch_stream_total 0" in fetch(metrics).body)

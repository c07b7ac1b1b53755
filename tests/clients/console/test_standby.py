"""The page "Cluster" with a standby, and without a quorum."""

import re
import shutil
import signal
from typing import cast

from members import DECKLOG, ETCD, Member, fetch, until

from .browser import PageTest


class StandbyPage(PageTest):
    def see_row(self, pattern: str) -> None:
        until(f"row {pattern}", lambda: any(re.search(pattern, text) for text in self.texts("tr")))

    def start_again(self, member: Member) -> None:
        self.machine.start(member.name, *cast(list[str], self.machine.processes[member.name].args))

    def start_and_put(self, member: Member, key: str) -> None:
        self.start_again(member)
        self.machine.wait_for_line(member.name, "ready to serve client requests")
        member.put(key, "value")

    def test_a_dead_standby_lags_and_leaves_the_cluster_healthy(self) -> None:
        voter = self.machine.member()
        self.machine.standby("d", [voter])
        self.driver.get(voter.page)
        self.see_row(r"^d \w+ standby up Decklog .* 0 entries$")
        self.machine.kill("d")
        voter.put("key", "value")
        self.see_row(r"standby unreachable .* 1 entry$")
        self.see("Healthy 1 of 1 member, no alarms standby d is unreachable", ".tile")

    def test_a_standby_outlives_its_voter(self) -> None:
        (voter,) = self.machine.cluster("a")
        standby = self.machine.standby("d", [voter], "--enable-ui")
        self.driver.get(self.machine.ui(voter))
        self.see_row(r"standby up Decklog")
        self.see("Healthy 1 of 1 member,", ".tile")
        self.driver.get(standby.page)
        self.see("Standby lag", ".tile")
        # Without its voter, each refresh spends this timeout on the member list.
        self.driver.get(self.machine.ui(standby, f"--endpoints={voter.url}", timeout="5s"))
        self.see_row(r"standby up Decklog .* 0 entries, [\d.]+ m?s$")
        self.machine.kill("a")
        self.see('If they are permanently lost, see "Fail over"', ".problem")

    def test_a_diverged_standby_is_shown(self) -> None:
        (voter,) = self.machine.cluster("a")
        standby = self.machine.standby("d", [voter], "--enable-ui")
        data, copy = self.machine.folder / "a", self.machine.folder / "copy"
        self.machine.kill("a")
        shutil.copytree(data, copy, symlinks=True)
        self.start_and_put(voter, "abandoned")
        until("ready standby", lambda: fetch(f"{standby.url}/readyz").status == 200)
        # The voter is reverted to its copy, and writes another history.
        self.machine.processes["d"].send_signal(signal.SIGSTOP)
        self.machine.kill("a")
        shutil.rmtree(data)
        copy.rename(data)
        self.start_and_put(voter, "new")
        self.machine.processes["d"].send_signal(signal.SIGCONT)
        self.driver.get(self.machine.ui(voter, f"--endpoints={standby.url}"))
        self.see("standby diverged", "tr")
        self.see("Standby d has diverged", ".problem")
        self.see("Healthy", ".tile")
        self.driver.get(standby.page)
        self.see("This standby has diverged", ".problem")
        self.machine.kill("a")
        self.see("Do not fail over to this standby", ".problem")
        self.assertNotIn("permanently lost", " ".join(self.texts(".problem")))

    def test_a_lost_quorum_gets_a_next_step(self) -> None:
        for program, names in ((DECKLOG, "abcd"), (ETCD, "efg")):
            flags = ("--election-timeout=2000", "--strict-reconfig-check=false")
            voters = self.machine.cluster(names[:3], *flags, program=program)
            standbys = [self.machine.standby(names[3], voters)] if program == DECKLOG else []
            self.driver.get(self.machine.ui(voters[0], *(f"--endpoints={standby.url}" for standby in standbys)))
            self.see("Healthy 3 of 3 members", ".tile")
            for name in names[1:3]:
                self.machine.kill(name)
            self.see("only 1 of 3 voters responded, and writes require 2", ".problem")
            self.see(f"Start the missing voters ({names[1]}, {names[2]})", ".problem")
            self.start_again(voters[1])
            self.see("Degraded 2 of 3 members", ".tile")
            self.see_all([], ".problem")

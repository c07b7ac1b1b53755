"""A real Prometheus scrapes three voters, a standby and a backup follower. The queries in deploy/ must find their metrics."""

import json
import re
import unittest
from typing import Any
from urllib.parse import urlencode

from members import DECKLOG, PEERS, ROOT, Machine, encoded, fetch, free_port, until

DEPLOY = ROOT / "deploy"
SELECTOR = re.compile(r"\b(?:etcd|decklog|grpc_server|process)_\w+(?:\{[^}]*\})?")
SENT_FAILURES = "etcd_network_peer_sent_failures_total"
VARIABLES = {"$job": "decklog", "$instance": ".*", "$__rate_interval": "1m"}


class Queries(unittest.TestCase):
    def setUp(self) -> None:
        self.machine = machine = self.enterContext(Machine())
        flags = ["--peer-auto-tls", f"--backup-to={machine.folder / 'backup'}", "--quota-backend-bytes=1000000"]
        flags.append("--corrupt-check-time=1s")
        self.members = machine.cluster("abc", *flags)
        self.members.append(machine.standby("d", self.members, *flags))
        targets = [member.url.removeprefix("http://") for member in self.members]
        job = {"job_name": "decklog", "static_configs": [{"targets": targets}]}
        follower = f"127.0.0.1:{free_port()}"
        (machine.folder / "followed").mkdir()
        flags = [f"--endpoints={self.members[0].url}", f"--to={machine.folder / 'followed'}", f"--metrics-addr={follower}"]
        machine.start("follower", DECKLOG, "backup", "follow", *flags, "--dial-timeout=60s", "--command-timeout=60s")
        machine.wait_for_line("follower", "the first restore point exists")
        config = {
            "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
            "rule_files": [str(DEPLOY / "alerts.yaml")],
            "scrape_configs": [job, {"job_name": "decklog-backup", "static_configs": [{"targets": [follower]}]}],
        }
        (machine.folder / "prometheus.yaml").write_text(json.dumps(config))
        self.address = f"127.0.0.1:{free_port()}"
        machine.start(
            "prometheus",
            PEERS / "bin/prometheus",
            f"--config.file={machine.folder / 'prometheus.yaml'}",
            f"--storage.tsdb.path={machine.folder / 'prometheus'}",
            f"--web.listen-address={self.address}",
        )
        machine.wait_for_line("prometheus", "Server is ready")

    def ask(self, path: str, **parameters: str) -> Any:
        answer = fetch(f"http://{self.address}/api/v1/{path}?{urlencode(parameters)}")
        self.assertEqual(answer.status, 200, f"{parameters}: {answer.body!r}")
        return json.loads(answer.body)["data"]

    def expect_data(self, query: str) -> None:
        for variable, value in VARIABLES.items():
            query = query.replace(variable, value)

        def find() -> Any:
            # Rates need calls.
            self.members[0].get("key")
            return self.ask("query", query=query)["result"]

        until(f"data for {query}", find)

    def test_dashboard_and_rules_find_their_metrics(self) -> None:
        dashboard = json.loads((DEPLOY / "dashboard.json").read_text())
        queries = [target["expr"] for panel in dashboard["panels"] for target in panel.get("targets", [])]
        self.assertGreater(len(queries), 20)
        for query in queries:
            self.expect_data(query)
        with_leader = next(query for query in queries if "etcd_server_has_leader" in query)
        self.expect_data(f"{with_leader} == 3 and sum(etcd_server_has_leader) == 4")
        for variable in dashboard["templating"]["list"][1:]:
            selector, label = variable["query"].removeprefix("label_values(").removesuffix(")").rsplit(", ", 1)
            self.expect_data(f"count by ({label}) ({selector}) unless on ({label}) vector(0)")

        # Members export these metrics, too, so the check of each rule below would not miss those of the follower.
        for metric in ["decklog_backup_last_save_timestamp_seconds", "process_start_time_seconds"]:
            self.expect_data(f'abs(time() - {metric}{{job="decklog-backup"}}) < 3600')
        self.expect_data("abs(time() - decklog_backup_last_full_timestamp_seconds) < 3600")
        self.expect_data('decklog_backup_gaps_total{job="decklog-backup"} == 0')
        self.expect_data('count(decklog_backup_follower_writing) == 1 unless on () ALERTS{job="decklog-backup"}')

        # The metric of an alarm exists only while it is active.
        fetch(f"{self.members[0].url}/v3/kv/put", {"key": encoded("large"), "value": encoded("x" * 1_100_000)})
        self.expect_data('ALERTS{alertname="DecklogAlarmIsActive", alarm_type="NOSPACE", alertstate="firing"}')
        for rule in self.ask("rules")["groups"][0]["rules"]:
            selectors = SELECTOR.findall(rule["query"])
            self.assertTrue(selectors, rule)
            self.assertEqual(rule["health"], "ok", rule)
            for selector in set(selectors) - {SENT_FAILURES}:
                # The members have the same data.
                self.expect_data(selector.replace('result="different"', 'result="equal"'))

        # The counter of failed messages exists only after a failure.
        self.machine.kill("d")
        self.expect_data(f'rate({SENT_FAILURES}{{To!=""}}[10s]) > 0')

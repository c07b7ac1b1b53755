"""Measures diffs and manifests on backups of a cluster with 300 nodes, and `ctl get -w yaml` beside kubectl."""

import argparse
import json
import os
import random
import re
import shutil
import statistics
import subprocess
import sys
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

from members import Machine, encoded

from .backup import varint
from .cluster import (
    APPS,
    HOUR,
    NAMESPACE,
    NODES,
    RENEWAL_SECONDS,
    START,
    WRITTEN_OBJECTS,
    Cluster,
    History,
    app_names,
)
from .templates import ApiServer, Blanks, Template

RUNS = 3
# A command that takes longer runs only once.
LONG_SECONDS = 10
MAX_DIFF_SECONDS, MAX_MIB = 5, 256
CHANGE = rb"^\S.*  revision \d+  "


class Usage(NamedTuple):
    seconds: float
    cpu_seconds: float
    mib: float


class Benchmark:
    def __init__(self, machine: Machine, decklog: Path) -> None:
        self.folder, self.decklog = machine.folder, decklog
        self.server = ApiServer(machine, machine.cluster("a", program=decklog)[0])
        self.templates = self.server.capture()
        self.notes: list[str] = []
        self.misses: list[str] = []

    def measure(self, name: str, command: list[str | Path], expected: dict[bytes, int]) -> Usage:
        """Prints a row. `expected` says how often each pattern must match the output. The command may create `result`."""
        usage, output = self.folder / "usage", self.folder / "output"
        # The peak memory of a direct child would include that of this process.
        timer = ["time", "--format=%e %U %S %M", f"--output={usage}"]
        samples: list[Usage] = []
        while len(samples) < RUNS and not (samples and samples[0].seconds > LONG_SECONDS):
            (self.folder / "result").unlink(missing_ok=True)
            with output.open("wb") as file:
                subprocess.run([*timer, *command], stdout=file, cwd=self.folder, check=True)
            seconds, user, system, kib = map(float, usage.read_text().split())
            samples.append(Usage(seconds, user + system, kib / 1024))
        text = output.read_bytes()
        for pattern, count in expected.items():
            found = len(re.findall(pattern, text, re.MULTILINE))
            assert found == count, f"{name}: {pattern!r} matches {found} times, not {count}"
        median = Usage(*map(statistics.median, zip(*samples, strict=True)))
        print(f"| {name} | {len(samples)} | {median.seconds:.2f} | {median.cpu_seconds:.2f} | {median.mib:.0f} |", flush=True)
        return median

    def require(self, holds: bool, problem: str) -> None:
        if not holds:
            self.misses.append(f"**Missed:** {problem}.")

    def generate(self, backup: Path, hours: float) -> History:
        """The history is saved last, so an interrupted backup is generated again."""
        saved = backup.with_name(f"{backup.name}.json")
        if not saved.exists():
            shutil.rmtree(backup, ignore_errors=True)
            random.seed(0)
            history = Cluster(self.templates, backup).run(round(hours * HOUR / 60) * 60)
            subprocess.run([self.decklog, "backup", "verify", backup, "--timeline=1"], stdout=sys.stderr, check=True)
            saved.write_text(json.dumps(history))
        return History(*json.loads(saved.read_text()))

    def read_backup(self, label: str, backup: Path, history: History) -> None:
        self.notes.append(f"{label}: {history.description}.")
        changes: list[str | Path] = [self.decklog, "backup", "changes", backup]
        since, until = (datetime.fromtimestamp(history.since + offset, UTC).isoformat() for offset in (0, HOUR))
        hour, namespace = [f"--since={since}", f"--until={until}"], f"--namespace={NAMESPACE}"
        diff, whole = (
            self.measure(f"{label}: `--diff`, {name} ({count:,} changes)", [*changes, namespace, "--diff", *period],
                         {CHANGE: count, b"^GAP": 0})
            for name, period, count in (("one hour", hour, history.changes_in_hour), ("whole backup", [], history.changes))
        )
        busiest = rb"^Most writes:\n.*\n +%d .*/leases/.* by kubelet$" % (HOUR // RENEWAL_SECONDS)
        self.measure(f"{label}: `--summary`, one hour", [*changes, "--summary", *hour], {busiest: 1})
        restore: list[str | Path] = [self.decklog, "restore", f"--from={backup}", f"--revision={history.revision}"]
        manifests = self.measure(f"{label}: `--to-manifests` ({WRITTEN_OBJECTS:,} objects)",
                                 [*restore, namespace, "--to-manifests=result"], {b"^Objects written: %d$" % WRITTEN_OBJECTS: 1})
        snapshot = self.measure(f"{label}: `--to-snapshot`", [*restore, "--to-snapshot=result"], {b"^Wrote result": 1})
        self.require(diff.seconds <= MAX_DIFF_SECONDS, f"{label}: the diffs of one hour take more than {MAX_DIFF_SECONDS} s")
        self.require(manifests.seconds <= snapshot.seconds, f"{label}: manifests take longer than a snapshot")
        self.require(max(diff.mib, whole.mib, manifests.mib) <= MAX_MIB, f"{label}: more than {MAX_MIB} MiB of memory")

    def list_pods(self, pods: int) -> None:
        member = self.server.member
        for first in range(0, pods, 100):
            puts = [put_pod(self.templates["Pod"], pod) for pod in range(first, min(first + 100, pods))]
            member.call("kv/txn", {"success": puts})
        get = ["get", "/registry/pods/", "--prefix", "-w", "yaml", f"--endpoints={member.url}", "--command-timeout=60s"]
        ours = self.measure(f"{pods:,} pods: `ctl get -w yaml`", [self.decklog, "ctl", *get], {b"^kind: Pod$": pods})
        kubectl = self.measure(f"{pods:,} pods: `kubectl get -o yaml`", [*self.server.kubectl, "get", "pods", "-A", "-o", "yaml"],
                               {b"^  kind: Pod$": pods})
        self.require(ours.cpu_seconds <= kubectl.cpu_seconds / 2, "`ctl get` takes more than half of kubectl's CPU time")


def put_pod(template: Template, number: int) -> object:
    blanks = Blanks(app_names(number % APPS) | {b"suffix": b"%08x" % number, b"node": b"worker-%03d" % (number % NODES)})
    blanks.update({b"time%d" % version: varint(START + number + version) for version in range(5)})
    return {"request_put": {"key": encoded(template.key % blanks), "value": encoded(template.versions[4] % blanks)}}


def main() -> None:
    parser = argparse.ArgumentParser("benches/objects.sh", description=__doc__)
    parser.add_argument("binary", type=Path, metavar="BINARY", help="the decklog binary")
    parser.add_argument("--backups", type=Path, metavar="DIR", help="keep the generated backups here, and reuse them")
    parser.add_argument("--hours", type=float, nargs="*", default=[2.4, 24], help="each backup's length (default: 2.4 24)")
    parser.add_argument("--pods", type=int, default=10_000, help="pods to list, or 0 to skip that (default: 10000)")
    options, load = parser.parse_args(), os.getloadavg()[0]
    if any(hours < 2 for hours in options.hours):
        parser.error("--hours must be at least 2, to hold an hour after the second full backup")
    with Machine() as machine:
        benchmark = Benchmark(machine, options.binary.resolve())
        backups = {hours: (options.backups or machine.folder).resolve() / f"{hours:g}-hours" for hours in options.hours}
        histories = {hours: benchmark.generate(backup, hours) for hours, backup in backups.items()}
        print("| command | runs | wall time (s) | CPU time (s) | peak RSS (MiB) |\n| --- | --- | --- | --- | --- |", flush=True)
        if options.pods:
            benchmark.list_pods(options.pods)
        machine.kill("kube-apiserver")
        for hours, backup in backups.items():
            benchmark.read_backup(f"{hours:g} h", backup, histories[hours])
    notes = [f"{os.cpu_count()} cores, initial load average {load:.2f}.", *benchmark.notes, *benchmark.misses]
    print("", *(f"- {note}" for note in notes), sep="\n")
    sys.exit(1 if benchmark.misses else 0)


if __name__ == "__main__":
    main()

"""Measures `decklog backup follow` beside one etcd with 1 GB of values and 1,000 puts of 2 KB per second.

cases:
  steady    a second full backup, and the time between full backups
  cost      etcd's CPU per put, without and with the follower
  leases    half of the puts have a new lease each
  backlog   restarts behind 9,000 revisions, 100,000 revisions and large values, and `etcdctl snapshot save`
  defrag    a defragmentation during a download
  keys      ten times the keys, with small values, in a new etcd

Each etcd starts with a first full backup, and ends with `decklog backup verify`. It is never compacted.
"""

import argparse
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from members import ETCD, Machine

from .follower import Follower
from .report import Figures, Report
from .source import VALUE_BYTES, Source

KEYS = 500_000
SMALL_VALUE_BYTES = 16
RATE = 1000
# With a longer backlog, the follower records a gap and takes a full backup.
MAX_CATCH_UP = 10_000
MAX_CPU_INCREASE = 0.15
LIMITS: Figures = {"delay": 10, "gaps": 0, "failed": 0}
STEADY_LIMITS: Figures = {**LIMITS, "cores": 0.2, "rss": 128}


class Benchmark:
    """One etcd and its backup. Each case starts and ends with a running follower that is current."""

    def __init__(self, machine: Machine, options: argparse.Namespace, report: Report, keys: int) -> None:
        self.directory, self.report = machine.folder, report
        self.scale: float = options.scale
        self.pairs: int = options.pairs
        self.rate = self.scaled(RATE, 100)
        self.source = Source(machine, options.binary.resolve(), options.etcd.resolve(), self.scaled(keys, 1000))
        self.follower = Follower(machine, self.source)

    def scaled(self, full: int, least: int) -> int:
        return max(least, round(full * self.scale))

    @contextmanager
    def phase(self, name: str, limits: Figures, rate: int | None = None, from_revision: int = 0) -> Iterator[Figures]:
        """Runs the block under load, and adds a row to the report."""
        source, follower = self.source, self.follower
        figures: Figures = {}
        size, gaps = source.database_mib(), follower.gaps()
        with source.load(rate or self.rate, from_revision) as load, source.sample_revisions() as seen:
            follower.reset_peak_rss()
            start, cpu = time.monotonic(), follower.cpu_seconds()
            yield figures
            figures["seconds"] = time.monotonic() - start
            if follower.process:
                figures.update(cores=(follower.cpu_seconds() - cpu) / figures["seconds"], rss=follower.peak_rss_mib())
            # The latency of a blocked put counts only if the put completes before the load ends.
            time.sleep(1)
        figures.update(rate=load["operations_per_second"], failed=sum(load["errors"].values()))
        figures.update(p99=load["latency_us"]["p99"] / 1000, max=load["latency_us"]["max"] / 1000)
        figures["growth"] = source.database_mib() - size
        if follower.process:
            follower.wait_until_current()
            figures.update(delay=follower.longest_save_delay(seen), gaps=follower.gaps() - gaps)
        self.report.add(name, figures, limits)

    def wait_for_full_backup(self, name: str) -> None:
        self.follower.wait_for_message("downloading a snapshot")
        start = time.monotonic()
        self.follower.wait_for_message("downloaded a snapshot")
        download = time.monotonic() - start
        self.follower.wait_for_message("wrote a full backup")
        self.report.note(f"The {name} full backup took {time.monotonic() - start:.1f} s, its download {download:.1f} s.")

    def prepare(self, value_bytes: int) -> None:
        source = self.source
        source.fill(value_bytes)
        self.report.note(f"{source.keys:,} values of {value_bytes} bytes make a database of {source.database_mib():.0f} MiB.")
        with self.phase(f"{source.keys:,} keys, no follower", {}):
            time.sleep(self.scaled(5, 1))
        with self.phase(f"{source.keys:,} keys, first full backup", LIMITS):
            self.follower.start()
            self.wait_for_full_backup("first")

    def between_full_backups(self) -> None:
        with self.phase(f"{self.source.keys:,} keys, between full backups", STEADY_LIMITS) as figures:
            time.sleep(self.scaled(15, 4))
        self.report.require(figures["rate"] >= 0.95 * self.rate, "etcd did not sustain the load")

    def steady(self) -> None:
        with self.phase("second full backup, from its request to its check", LIMITS):
            self.follower.request_full_backup()
            self.wait_for_full_backup("second")
            self.follower.wait_for_message("the change log matches the full backup")
        self.between_full_backups()

    def cpu_per_put(self) -> float:
        with self.source.load(self.rate) as load:
            # The backlog of a stopped follower must stay below MAX_CATCH_UP.
            time.sleep(self.scaled(6, 1))
        is_sustained = not load["errors"] and load["operations_per_second"] >= 0.95 * self.rate
        self.report.require(is_sustained, "etcd did not sustain the load")
        return float(load["server_cpu_us_per_operation"])

    def cost(self) -> None:
        pairs = []
        for _ in range(self.pairs):
            followed = self.cpu_per_put()
            self.follower.stop()
            pairs.append((self.cpu_per_put(), followed))
            self.follower.start()
            self.follower.wait_until_current()
        increase = statistics.median(followed / alone - 1 for alone, followed in pairs)
        samples = ", ".join(f"{alone:.0f}/{followed:.0f}" for alone, followed in pairs)
        self.report.note(f"etcd's CPU per put without/with the follower: {samples} µs. Median change: {increase:+.1%}.")
        self.report.require(increase <= MAX_CPU_INCREASE, f"etcd's CPU per put rose by more than {MAX_CPU_INCREASE:.0%}")

    def leases(self) -> None:
        rate = self.rate // 2
        with self.phase(f"plus {rate} puts/s with new leases", STEADY_LIMITS, rate):
            achieved = self.source.grant_leases(rate, self.scaled(15, 4))
        self.report.require(achieved >= 0.95 * rate, f"etcd granted only {achieved:.0f} leases per second")

    def fall_behind(self, revisions: int, value_bytes: int) -> None:
        self.follower.stop()
        self.follower.end_download_pause()
        self.source.write_revisions(revisions, value_bytes)

    def backlog(self) -> None:
        revisions = self.scaled(9000, 500)
        restart_at = self.source.revision() + revisions
        # The load writes the rest while it warms up.
        self.fall_behind(revisions - 3 * self.rate, VALUE_BYTES)
        with self.phase(f"restart behind {revisions:,} revisions", LIMITS, from_revision=restart_at):
            self.follower.start()
            self.follower.wait_until_current()

        revisions = self.scaled(100_000, MAX_CATCH_UP + 1000)
        self.fall_behind(revisions, VALUE_BYTES)
        with self.phase("`etcdctl snapshot save`, no follower", {}):
            self.source.etcdctl("snapshot", "save", self.directory / "snapshot.db")
        (self.directory / "snapshot.db").unlink()
        with self.phase(f"restart behind {revisions:,} revisions, until the download ends", {**LIMITS, "gaps": 1}):
            self.follower.start()
            self.follower.wait_for_message("downloaded a snapshot")
        self.follower.wait_for_message("wrote a full backup")

        revisions = self.scaled(3000, 30)
        self.fall_behind(revisions, 100_000)
        with self.phase(f"restart behind {revisions:,} values of 100 KB", {"failed": 0}):
            self.follower.start()
            self.follower.wait_until_current()

    def defrag(self) -> None:
        with self.phase("a requested download, with a defragmentation", {}):
            self.follower.request_full_backup()
            self.follower.wait_for_message("downloading a snapshot")
            # The message precedes the request.
            time.sleep(0.5 * self.scale)
            self.report.require(not self.follower.has_logged("downloaded a snapshot"), "the download ended too early")
            start = time.monotonic()
            self.source.etcdctl("defrag")
            # Blocked puts time out, so their latency does not show the length of the stall.
            self.source.member.put("after-defrag", "")
            self.report.note(f"A defragmentation during a download blocked writes for {time.monotonic() - start:.1f} s.")

    def verify(self) -> None:
        self.follower.stop()
        self.follower.run_tool("verify")
        self.report.note(f"The backup of {self.source.keys:,} keys passed `decklog backup verify`.")


# These cases share one etcd, in this order. `defrag` is last, because it does not wait for its full backup.
SHARED_CASES = [Benchmark.steady, Benchmark.cost, Benchmark.leases, Benchmark.backlog, Benchmark.defrag]


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser("benches/follow.sh", description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("binary", type=Path, metavar="BINARY", help="the decklog binary")
    parser.add_argument("cases", nargs="*", default=[], metavar="CASE", help="default: all")
    parser.add_argument("--etcd", type=Path, default=ETCD.parent, metavar="DIR", help="directory with etcd and etcdctl")
    parser.add_argument("--scale", type=float, default=1, help="reduces sizes, rates and durations; try 0.02")
    parser.add_argument("--pairs", type=int, default=4, help="pairs of samples in the case `cost` (default: 4)")
    options = parser.parse_intermixed_args()
    names = [*(case.__name__ for case in SHARED_CASES), "keys"]
    options.cases = options.cases or names
    if not set(options.cases) <= set(names):
        parser.error(f"unknown case: use {', '.join(names)}")
    if not 0 < options.scale <= 1 or options.pairs < 1:
        parser.error("--scale must be above 0 and at most 1, and --pairs at least 1")
    for program in options.binary, options.etcd / "etcd", options.etcd / "etcdctl":
        if not program.is_file():
            parser.error(f"{program} is missing (`tests/support/fetch.sh etcd` installs etcd)")
    return options


def main() -> None:
    options, report = parse_options(), Report()
    version = subprocess.check_output([options.etcd.resolve() / "etcd", "--version"], text=True).split()[2]
    report.note(f"etcd {version}, {os.cpu_count()} cores, initial load average {os.getloadavg()[0]:.2f}, scale {options.scale}.")
    shared = [case for case in SHARED_CASES if case.__name__ in options.cases]
    many_keys = [Benchmark.between_full_backups] if "keys" in options.cases else []
    try:
        for keys, value_bytes, cases in (KEYS, VALUE_BYTES, shared), (10 * KEYS, SMALL_VALUE_BYTES, many_keys):
            if not cases:
                continue
            with Machine() as machine:
                benchmark = Benchmark(machine, options, report, keys)
                benchmark.prepare(value_bytes)
                for case in cases:
                    case(benchmark)
                benchmark.verify()
    finally:
        print(report.markdown())
    sys.exit(1 if report.failed else 0)


if __name__ == "__main__":
    main()

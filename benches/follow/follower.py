"""Runs `decklog backup follow`, and observes it through its log, /proc and the files of its target."""

import json
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from members import Machine, fetch, free_port

from .source import Source

TIMEOUT_SECONDS = 300


class Segment(NamedTuple):
    revision: int
    saved_at: float
    starts_run: bool


def read_segment(path: Path) -> Segment:
    with path.open("rb") as file:
        file.readline()
        about = json.loads(file.readline())["about"]
    # The link that publishes a segment after its fsync sets the ctime.
    return Segment(about["end"]["revision"], path.stat().st_ctime, about["run"] == int(path.name))


class Follower:
    def __init__(self, machine: Machine, source: Source) -> None:
        self.machine, self.source = machine, source
        self.target = machine.folder / "backup"
        self.target.mkdir()
        self.address = f"127.0.0.1:{free_port()}"
        self.process: subprocess.Popen[bytes] | None = None
        self.log_position = 0
        self.known_segments: dict[Path, Segment] = {}

    def start(self) -> None:
        flags = [self.source.endpoints, f"--to={self.target}", f"--metrics-addr={self.address}"]
        self.machine.start("follower", self.source.decklog, "backup", "follow", *flags)
        self.process, self.log_position = self.machine.processes["follower"], 0

    def stop(self) -> None:
        assert self.process
        self.process.terminate()
        assert self.process.wait(TIMEOUT_SECONDS) == 0, self.log()
        self.process = None

    def log(self) -> str:
        return (self.machine.folder / "follower.log").read_text()

    def wait(self, what: str, is_done: Callable[[], bool]) -> None:
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while self.process and self.process.poll() is None and time.monotonic() < deadline:
            with suppress(OSError):
                if is_done():
                    return
            time.sleep(0.05)
        sys.exit(f"{self.log()[-3000:]}\nThe follower exited or timed out before {what}.")

    def has_logged(self, message: str) -> bool:
        """Searches the log since the start, or since the last request for a full backup."""
        return message in self.log()[self.log_position :]

    def wait_for_message(self, message: str) -> None:
        self.wait(f"it logged '{message}'", lambda: self.has_logged(message))

    def wait_until_current(self) -> None:
        revision = self.source.revision()
        self.wait(f"it saved revision {revision}", lambda: any(s.revision >= revision for s in self.segments()))
        self.wait("it was ready", lambda: fetch(f"http://{self.address}/readyz").status == 200)

    def end_download_pause(self) -> None:
        shutil.rmtree(self.target / "downloads", ignore_errors=True)

    def request_full_backup(self) -> None:
        self.end_download_pause()
        self.log_position = len(self.log())
        self.run_tool("request-base")

    def run_tool(self, command: str) -> None:
        subprocess.run([self.source.decklog, "backup", command, self.target], stdout=sys.stderr, check=True)

    def segments(self) -> list[Segment]:
        for path in self.target.glob("timeline-1/log/*/*"):
            if path.name.isdigit() and path not in self.known_segments:
                self.known_segments[path] = read_segment(path)
        return sorted(self.known_segments.values())

    def gaps(self) -> int:
        return sum(segment.starts_run for segment in self.segments()[1:])

    def longest_save_delay(self, seen: dict[int, float]) -> float:
        """Returns the longest time from seeing a revision until a segment that reaches it was saved."""
        segments = self.segments()
        return max(next(s.saved_at for s in segments if s.revision >= revision) - at for revision, at in seen.items())

    def proc(self, name: str) -> Path:
        assert self.process
        return Path(f"/proc/{self.process.pid}/{name}")

    def cpu_seconds(self) -> float:
        if not self.process:
            return 0
        user, system = self.proc("stat").read_text().rpartition(")")[2].split()[11:13]
        return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")

    def reset_peak_rss(self) -> None:
        if self.process:
            self.proc("clear_refs").write_text("5")

    def peak_rss_mib(self) -> float:
        return int(self.proc("status").read_text().partition("VmHWM:")[2].split()[0]) / 1024

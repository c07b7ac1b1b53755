"""The rows of the table. The faults are in the kernel, because nothing can be preloaded into etcd."""

import subprocess
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from .cluster import FAULTY, HEALTHY, NO_ANSWER, THIRD, ask, disk, run, until


def hang(disks: list[Path], seconds: float) -> None:
    try:
        for path in disks:
            run("fsfreeze", "--freeze", path)
        time.sleep(seconds)
    finally:
        for path in disks:
            subprocess.run(["fsfreeze", "--unfreeze", path], check=False)


def crawl(disks: list[Path], seconds: float) -> None:
    """Each write waits for up to half a second."""
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        hang(disks, 0.5)
        time.sleep(0.01)


def fill(disks: list[Path], seconds: float) -> None:
    """The disks stay full, because etcd's member ends at its first failed write."""
    for path in disks:
        # Both commands end with an error when the space is used up.
        subprocess.run("fallocate --length 1G most; cat /dev/zero >rest", shell=True, cwd=path, capture_output=True, check=False)

    def write_much() -> None:
        """This uses up the space that the member has allocated in advance, or frees when it notices the fault."""
        with suppress(*NO_ANSWER):
            ask(HEALTHY, "/v3/kv/put", {"key": "bGFyZ2U=", "value": "ZnVs" * 300_000})

    def has_noticed() -> bool:
        write_much()
        with suppress(*NO_ANSWER):
            ask(FAULTY, "/health")
            return False
        return True

    until("the member has noticed its full disk", has_noticed)
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        write_much()
        time.sleep(0.2)


@dataclass(frozen=True)
class Fault:
    happen: Callable[[], None]
    leader: str = HEALTHY
    hits_leader: bool = False
    mixed: bool = False


LOG, STORE = disk(FAULTY, "log"), disk(FAULTY, "store")
# The leader's comes last. Otherwise chance would decide whether a follower has a write to wait for, or begins an election.
ALL_LOGS = [disk(host, "log") for host in (FAULTY, THIRD, HEALTHY)]

FAULTS = {
    "full": Fault(partial(fill, [LOG, STORE], 25)),
    "log-5": Fault(partial(hang, [LOG], 5)),
    "log-30": Fault(partial(hang, [LOG], 30)),
    "store-30": Fault(partial(hang, [STORE], 30)),
    "slow": Fault(partial(crawl, [LOG, STORE], 30)),
    "leader-30": Fault(partial(hang, [LOG], 30), leader=FAULTY, hits_leader=True),
    "all-5": Fault(partial(hang, ALL_LOGS, 5), hits_leader=True),
    "all-30": Fault(partial(hang, ALL_LOGS, 30), hits_leader=True),
    "full-mixed": Fault(partial(fill, [LOG, STORE], 25), mixed=True),
}

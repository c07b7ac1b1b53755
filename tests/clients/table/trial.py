"""One fault hits one cluster, while clients use it. Prints the outcome as JSON, and writes logs to the current folder.

    python3 -m table.trial PROGRAM FAULT CLIENT...

This must be the first process of new namespaces for processes, mounts and the network. It ends early if its input is closed.
"""

import json
import os
import signal
import sys
import threading
import time
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

from members import PEERS

from . import cluster
from .clients import CLIENTS, PROGRAMS, Client
from .cluster import HEALTHY, WORK, run, status, until
from .faults import FAULTS, Fault
from .verdict import CALLS_PER_SECOND, Cell, Outcome

# Calls go on for this many seconds after the fault, so that a slow return counts.
AFTERMATH = 10
PRIORITY = -10


def note(text: str) -> None:
    print(datetime.now(UTC).time(), text, file=sys.stderr)


class Load(threading.Thread):
    """Begins calls at a fixed rate. A client that waited for each answer would fail less often at a member that hangs."""

    def __init__(self, clients: dict[str, Client]) -> None:
        super().__init__(daemon=True)
        self.clients, self.ended, self.longest_delay = clients, threading.Event(), 0.0
        self.calls: dict[str, list[Future[bool]]] = {name: [] for name in clients}

    def fails(self, name: str) -> bool:
        if (error := self.clients[name].call()) is not None:
            note(f"{name}: {error}")
        return error is not None

    def run(self) -> None:
        due = time.monotonic()
        with ThreadPoolExecutor(max_workers=500) as pool:
            while not self.ended.wait(due - time.monotonic()):
                self.longest_delay = max(self.longest_delay, time.monotonic() - due)
                due += 1 / CALLS_PER_SECOND
                for name, calls in self.calls.items():
                    calls.append(pool.submit(self.fails, name))

    def cell(self, name: str) -> Cell:
        failed = sum(call.result() for call in self.calls[name])
        return Cell(calls=len(self.calls[name]), failed=failed, lost=self.clients[name].losses())


def is_ready(client: Client) -> bool:
    return client.call() is None and client.uses_faulty_member()


def prepare(program: Path, fault: Fault, names: list[str]) -> dict[str, Client]:
    cluster.start(program, fault.mixed)
    cluster.make_leader(fault.leader)
    clients = {name: CLIENTS[name].start(name) for name in names}
    for name, client in clients.items():
        until(f"{name} works through the faulty member", partial(is_ready, client))
    # Otherwise a watch that resumes early in the fault would be lucky.
    cluster.compact(history_seconds=0)
    threading.Thread(target=cluster.keep_compacting, daemon=True).start()
    return clients


def measure(fault: Fault, clients: dict[str, Client]) -> Outcome:
    before, load = status(fault.leader), Load(clients)
    if before.get("leader") != before["header"]["member_id"] or not all(map(is_ready, clients.values())):
        return Outcome(cells={}, disturbance="the leader or a client had moved before the fault")
    load.start()
    # The fault begins between two rounds of calls.
    time.sleep(0.5 / CALLS_PER_SECOND)
    note("the fault begins")
    fault.happen()
    note("the fault has had its time")
    time.sleep(AFTERMATH)
    load.ended.set()
    load.join()
    with ThreadPoolExecutor(len(clients)) as pool:
        cells = dict(zip(clients, pool.map(load.cell, clients), strict=True))
    if load.longest_delay > 1:
        return Outcome(cells=cells, disturbance=f"the machine stood still for {load.longest_delay:.1f} s")
    if not fault.hits_leader and status(HEALTHY)["raftTerm"] != before["raftTerm"]:
        return Outcome(cells=cells, disturbance="there was an election")
    return Outcome(cells=cells, disturbance=None)


def interrupt_at_end_of_input() -> None:
    os.read(0, 1)
    signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGTERM)


def take_priority() -> None:
    """Members and clients mostly wait, so they take little from other work on the machine."""
    os.nice(PRIORITY)
    # Some kernels first divide the CPU among sessions, and the trial has its own.
    with suppress(OSError):
        Path("/proc/self/autogroup").write_text(str(PRIORITY))


def trial(program: Path, fault: Fault, names: list[str]) -> Outcome:
    take_priority()
    run("ip", "link", "set", "lo", "up")
    run("mount", "-t", "tmpfs", "-o", "mode=755", "tmpfs", WORK)
    # PostgreSQL does not run as root, and other users may have no access to the project.
    run("mount", "--mkdir", "--bind", PEERS / "table", PROGRAMS)
    try:
        clients = prepare(program, fault, names)
    except TimeoutError as error:
        return Outcome(cells={}, disturbance=str(error))
    return measure(fault, clients)


def main() -> None:
    assert os.getpid() == 1, "a trial needs namespaces of its own"
    # The exception thaws the disks. A process that waits for a frozen disk could not even be killed.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    threading.Thread(target=interrupt_at_end_of_input, daemon=True).start()
    print(json.dumps(trial(Path(sys.argv[1]), FAULTS[sys.argv[2]], sys.argv[3:])))


if __name__ == "__main__":
    main()

"""Three members, each with one file system for its log and one for its store.

This runs in the namespaces of one trial. So addresses and paths are fixed, and processes and mounts end with the trial.
"""

import json
import re
import subprocess
import time
from collections.abc import Callable
from contextlib import suppress
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any

from members import ETCD, Member, spawn

WORK = Path("/mnt")
# Clients begin at the first member. The test itself works through the second.
HOSTS = FAULTY, HEALTHY, THIRD = "127.0.0.11", "127.0.0.12", "127.0.0.13"
ENDPOINTS = [f"{host}:2379" for host in HOSTS]
MEMBERS = {host: Member(host, host=host) for host in HOSTS}
NO_ANSWER = OSError, HTTPException


def run(*command: str | Path) -> str:
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout


def until(what: str, holds: Callable[[], object]) -> None:
    deadline = time.monotonic() + 90
    while time.monotonic() < deadline:
        with suppress(*NO_ANSWER):
            if holds():
                return
        time.sleep(0.1)
    raise TimeoutError(f"waited in vain until {what}")


def ask(host: str, path: str, body: object = None) -> str:
    """Returns the answer of a member, or raises one of `NO_ANSWER`."""
    connection = HTTPConnection(host, 2379, timeout=10)
    try:
        connection.request("GET" if body is None else "POST", path, None if body is None else json.dumps(body))
        answer = connection.getresponse()
        text = answer.read().decode()
    finally:
        connection.close()
    if answer.status != 200:
        raise HTTPException(text)
    return text


def status(host: str) -> Any:
    return json.loads(ask(host, "/v3/maintenance/status", {}))


def disk(host: str, kind: str) -> Path:
    return WORK / f"{host}-{kind}"


def mount(path: Path) -> None:
    """The image is in memory, so that the load on the machine's own disk makes no member slow."""
    image = f"{path}.image"
    path.mkdir()
    run("truncate", "--size=1G", image)
    run("mkfs.ext4", "-q", "-m0", "-Elazy_journal_init", image)
    run("mount", "-oloop,noinit_itable", image, path)


def start_member(host: str, program: Path, *flags: str) -> subprocess.Popen[bytes]:
    placed = MEMBERS[host].flags(disk(host, "store") / "data", MEMBERS.values())
    return spawn(Path(f"{host}.log"), program, *placed, f"--wal-dir={disk(host, 'log')}/wal", *flags)


def await_health() -> None:
    until("all members are healthy", lambda: all(ask(host, "/health") for host in HOSTS))
    # Patroni chooses the path of the API by this version. etcd's first leader stores it a moment after its election.
    version = re.compile(r'"etcdcluster":"3\.[^0]')
    until("the cluster has its version", lambda: all(version.search(ask(host, "/version")) for host in HOSTS))


def start(program: Path, mixed: bool) -> None:
    """In a mixed cluster, only the faulty member runs the program. The others run etcd, which then must not serve v2."""
    for host in HOSTS:
        mount(disk(host, "log"))
        mount(disk(host, "store"))
    members = [start_member(host, ETCD) if mixed else start_member(host, program, "--enable-v2") for host in HOSTS]
    await_health()
    if mixed and program != ETCD:
        members[0].terminate()
        members[0].wait()
        start_member(FAULTY, program, "--take-over")
        await_health()


def make_leader(leader: str) -> None:
    wanted = status(leader)["header"]["member_id"]

    def leads() -> bool:
        for host in HOSTS:
            # Only the leader accepts this call.
            with suppress(*NO_ANSWER):
                ask(host, "/v3/maintenance/transfer-leadership", {"targetID": wanted})
        return all(status(host).get("leader") == wanted for host in HOSTS)

    until(f"{leader} leads", leads)


def compact(history_seconds: float) -> None:
    revision = json.loads(ask(HEALTHY, "/v3/kv/put", {"key": "YnVzeQ=="}))["header"]["revision"]
    time.sleep(history_seconds)
    ask(HEALTHY, "/v3/kv/compaction", {"revision": revision})


def keep_compacting() -> None:
    while True:
        try:
            compact(history_seconds=2)
        except NO_ANSWER:
            time.sleep(1)

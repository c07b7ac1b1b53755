"""The one way to start members and other servers in Python, and to call them. Scripts put this directory into PYTHONPATH."""

import atexit
import base64
import fcntl
import json
import os
import random
import re
import signal
import socket
import ssl
import subprocess
import tempfile
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterable
from contextlib import ExitStack, suppress
from email.message import Message
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

ROOT = Path(__file__).resolve().parents[2]
CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
PEERS = Path(os.environ.get("DECKLOG_PEERS") or CACHE / "decklog/peers")
DECKLOG = Path(os.environ.get("DECKLOG_PROGRAM") or ROOT / "target/debug/decklog")
ETCD = PEERS / "bin/etcd"
LIMIT_SECONDS = 60
# Chromium can stall a member for seconds. With this flag the leader stays, and the first election is still quick.
STEADY = "--election-timeout=5000"

Found = TypeVar("Found")


def until(what: str, find: Callable[[], Found | None]) -> Found:
    """Waits for a result that counts as true. A server that does not answer yet gives none."""
    deadline = time.monotonic() + LIMIT_SECONDS
    while time.monotonic() < deadline:
        with suppress(OSError):
            if found := find():
                return found
        time.sleep(0.05)
    raise AssertionError(f"no {what} within {LIMIT_SECONDS} s")


def free_port() -> int:
    """The port is reserved until this process ends. members.sh has the same range and locks, and browsers accept it."""
    locks = Path(f"/tmp/decklog-ports-{os.getuid()}")
    locks.mkdir(exist_ok=True)
    while True:
        port = random.randrange(12000, 22000)
        lock = os.open(locks / str(port), os.O_WRONLY | os.O_CREAT, 0o644)
        with socket.socket() as probe, suppress(OSError):
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            probe.bind(("127.0.0.1", port))
            return port
        os.close(lock)


def spawn(log: Path, *command: str | Path) -> subprocess.Popen[bytes]:
    with log.open("ab") as output:
        return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output)


def encoded(data: str | bytes) -> str:
    return base64.b64encode(data.encode() if isinstance(data, str) else data).decode()


class Answer(NamedTuple):
    status: int
    headers: Message
    body: bytes


def fetch(url: str, body: object = None, headers: dict[str, str] | None = None, method: str | None = None) -> Answer:
    """A request with a JSON body. The certificates of the tests are not checked."""
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=tls))
    data = None if body is None else json.dumps(body).encode()
    try:
        answer = opener.open(urllib.request.Request(url, data, headers or {}, method=method), timeout=LIMIT_SECONDS)
    except urllib.error.HTTPError as refusal:
        answer = refusal
    with answer:
        return Answer(answer.status, answer.headers, answer.read())


class Member:
    def __init__(self, name: str, scheme: str = "http", host: str | None = None) -> None:
        """A member with a host of its own has etcd's ports. Others get free ports of 127.0.0.1."""
        client_port, peer_port = (2379, 2380) if host else (free_port(), free_port())
        self.name = name
        self.url = f"{scheme}://{host or '127.0.0.1'}:{client_port}"
        self.peer_url = f"http://{host or '127.0.0.1'}:{peer_port}"
        self.page = f"{self.url}/ui/"

    def flags(self, data: Path, cluster: Iterable["Member"]) -> list[str]:
        """The flags with which Decklog or etcd starts as this member."""
        return [
            f"--name={self.name}",
            f"--data-dir={data}",
            f"--listen-client-urls={self.url}",
            f"--advertise-client-urls={self.url}",
            f"--listen-peer-urls={self.peer_url}",
            f"--initial-advertise-peer-urls={self.peer_url}",
            "--initial-cluster=" + ",".join(f"{member.name}={member.peer_url}" for member in cluster),
        ]

    def call(self, path: str, request: object) -> Any:
        answer = fetch(f"{self.url}/v3/{path}", request)
        assert answer.status == 200, answer.body
        return json.loads(answer.body)

    def put(self, key: str | bytes, value: str | bytes, lease: str = "0") -> int:
        request = {"key": encoded(key), "value": encoded(value), "lease": lease}
        return int(self.call("kv/put", request)["header"]["revision"])

    def try_put(self, key: str, value: str) -> bool:
        """False if an election or a stall has interrupted the write. Any other error fails the test."""
        answer = fetch(f"{self.url}/v3/kv/put", {"key": encoded(key), "value": encoded(value)})
        assert answer.status == 200 or re.search(rb"leader changed|request timed out", answer.body), answer.body
        return answer.status == 200

    def put_all(self, keys: list[str]) -> None:
        self.call("kv/txn", {"success": [{"request_put": {"key": encoded(key)}} for key in keys]})

    def get(self, key: str | bytes) -> bytes | None:
        pairs = self.call("kv/range", {"key": encoded(key)}).get("kvs")
        return base64.b64decode(pairs[0].get("value", "")) if pairs else None

    def tool(self, *arguments: str, stdin: str = "") -> str:
        """Runs a command of Decklog against this member."""
        command = [f"{DECKLOG}", *arguments, f"--endpoints={self.url}", "--command-timeout=60s", "--dial-timeout=60s"]
        return subprocess.run(command, check=True, input=stdin, stdout=subprocess.PIPE, text=True).stdout

    def ctl(self, *arguments: str, stdin: str = "") -> str:
        return self.tool("ctl", *arguments, stdin=stdin)


class Machine(ExitStack):
    """A directory and processes, which end together."""

    def __init__(self) -> None:
        super().__init__()
        # A stopped run ends its servers, too.
        signal.signal(signal.SIGTERM, signal.default_int_handler)
        atexit.register(self.close)
        self.folder = Path(self.enter_context(tempfile.TemporaryDirectory()))
        self.processes: dict[str, subprocess.Popen[bytes]] = {}

    def start(self, name: str, *command: str | Path) -> None:
        log = self.folder / f"{name}.log"
        log.unlink(missing_ok=True)
        self.processes[name] = spawn(log, *command)
        self.callback(self.kill, name)

    def kill(self, name: str) -> None:
        self.processes[name].kill()
        self.processes[name].wait()

    def wait_for_line(self, name: str, pattern: str) -> str:
        def find() -> re.Match[str] | None:
            log = (self.folder / f"{name}.log").read_text()
            assert self.processes[name].poll() is None, log
            return re.search(pattern, log)

        return until(f"line {pattern} of {name}", find).group()

    def cluster(self, names: str, *flags: str, program: Path = DECKLOG, scheme: str = "http") -> list[Member]:
        """A member for each letter."""
        members = [Member(name, scheme) for name in names]
        steady = [STEADY] if len(members) > 1 else []
        for member in members:
            self.start(member.name, program, *member.flags(self.folder / member.name, members), *steady, *flags)
        for member in members:
            self.wait_for_line(member.name, "ready to serve client requests")
        return members

    def standby(self, name: str, voters: list[Member], *flags: str) -> Member:
        member = Member(name)
        request = {"peerURLs": [member.peer_url], "isLearner": True}
        until("new learner", lambda: fetch(f"{voters[0].url}/v3/cluster/member/add", request).status == 200)
        # It may ask any voter when it joins, so all must have applied the change.
        for voter in voters:
            voter.get("key")
        own = member.flags(self.folder / name, [*voters, member])
        self.start(name, DECKLOG, *own, "--standby", "--initial-cluster-state=existing", *flags)
        until("ready standby", lambda: fetch(f"{member.url}/readyz").status == 200)
        return member

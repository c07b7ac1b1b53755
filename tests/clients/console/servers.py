"""Real programs on loopback: members of Decklog or etcd, `decklog ui`, and kube-apiserver."""

import atexit
import base64
import itertools
import json
import os
import re
import signal
import socket
import ssl
import subprocess
import tempfile
import time
import unittest
import urllib.error
import urllib.request
from collections.abc import Callable
from contextlib import ExitStack, suppress
from email.message import Message
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

DECKLOG = os.environ["DECKLOG"]
PEERS = Path(os.environ["DECKLOG_PEERS"]) / "bin"
LIMIT_SECONDS = 60
# Chromium can stall a member for seconds. With this flag the leader stays, and the first election is still quick.
STEADY = "--election-timeout=5000"

# Browsers refuse some lower ports, and outgoing connections take higher ones. Each run begins elsewhere.
PORTS = itertools.count(11000 + os.getpid() % 30 * 200)

Found = TypeVar("Found")

# A stopped run ends its servers, too.
signal.signal(signal.SIGTERM, signal.default_int_handler)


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
    while True:
        with socket.socket() as probe, suppress(OSError):
            probe.bind(("127.0.0.1", port := next(PORTS)))
            return port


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


def relayed(link: str, path: str, body: object, method: str | None = None) -> Answer:
    """A request to `decklog ui`, with the secret of its link."""
    site, secret = link.split("/ui/#secret=")
    return fetch(site + path, body, {"decklog-secret": secret}, method)


class Member:
    def __init__(self, name: str, scheme: str) -> None:
        self.name = name
        self.url = f"{scheme}://127.0.0.1:{free_port()}"
        self.peer_url = f"http://127.0.0.1:{free_port()}"
        self.page = f"{self.url}/ui/"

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
        command = [DECKLOG, *arguments, f"--endpoints={self.url}", "--command-timeout=60s", "--dial-timeout=60s"]
        return subprocess.run(command, check=True, input=stdin, stdout=subprocess.PIPE, text=True).stdout

    def ctl(self, *arguments: str, stdin: str = "") -> str:
        return self.tool("ctl", *arguments, stdin=stdin)


class Machine(ExitStack):
    """A folder and processes, which end together."""

    def __init__(self) -> None:
        super().__init__()
        atexit.register(self.close)
        self.folder = Path(self.enter_context(tempfile.TemporaryDirectory()))
        self.processes: dict[str, subprocess.Popen[bytes]] = {}

    def start(self, name: str, *command: str | Path) -> None:
        with (self.folder / f"{name}.log").open("wb") as log:
            self.processes[name] = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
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

    def cluster(self, names: str, *flags: str, program: str | Path = DECKLOG, scheme: str = "http") -> list[Member]:
        """A member for each letter."""
        members = [Member(name, scheme) for name in names]
        for member in members:
            self.start(
                member.name,
                program,
                f"--name={member.name}",
                f"--data-dir={self.folder / member.name}",
                f"--listen-client-urls={member.url}",
                f"--advertise-client-urls={member.url}",
                f"--listen-peer-urls={member.peer_url}",
                f"--initial-advertise-peer-urls={member.peer_url}",
                f"--initial-cluster={','.join(f'{one.name}={one.peer_url}' for one in members)}",
                *([STEADY] if len(members) > 1 else []),
                *flags,
            )
        for member in members:
            self.wait_for_line(member.name, "ready to serve client requests")
        return members

    def member(self, *flags: str) -> Member:
        """A single member with the console."""
        return self.cluster("a", "--enable-ui", *flags)[0]

    def ui(self, member: Member, *flags: str) -> str:
        """Starts `decklog ui`, and returns its link."""
        name = f"ui-{len(self.processes)}"
        self.start(name, DECKLOG, "ui", f"--endpoints={member.url}", "--command-timeout=60s", *flags)
        return self.wait_for_line(name, r"http://\S+(?=\n)")

    def certificate(self, name: str, days: int = 90) -> tuple[Path, Path]:
        """The files of a certificate and its key. The one with the name `ca` signs all others."""
        certificate, key = self.folder / f"{name}.crt", self.folder / f"{name}.key"
        command = f"openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN={name} -days {days}"
        command += f" -out {certificate.name} -keyout {key.name}"
        if name != "ca":
            command += " -CA ca.crt -CAkey ca.key -extensions usr_cert -addext subjectAltName=IP:127.0.0.1"
        subprocess.run(command.split(), check=True, cwd=self.folder, capture_output=True)
        return certificate, key

    def kubernetes(self, member: Member) -> Callable[[str, str, object], Any]:
        """Starts kube-apiserver. Returns a function that sends it a method, a path and an object."""
        if not (PEERS / "kube-apiserver").exists():
            raise unittest.SkipTest("SKIPPED: kube-apiserver is missing; tests/kubernetes.sh fetches it")
        port, key = free_port(), self.folder / "apiserver.key"
        (self.folder / "tokens").write_text('secret,admin,1,"system:masters"\n')
        self.start(
            "kube-apiserver",
            PEERS / "kube-apiserver",
            f"--etcd-servers={member.url}",
            f"--secure-port={port}",
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            "--endpoint-reconciler-type=none",
            f"--cert-dir={self.folder}",
            f"--token-auth-file={self.folder / 'tokens'}",
            "--authorization-mode=RBAC",
            "--service-account-issuer=https://kubernetes.default.svc",
            f"--service-account-key-file={key}",
            f"--service-account-signing-key-file={key}",
            "--service-cluster-ip-range=10.96.0.0/16",
        )
        url, headers = f"https://127.0.0.1:{port}", {"authorization": "Bearer secret"}
        until("ready kube-apiserver", lambda: fetch(f"{url}/readyz", None, headers).status == 200)

        def send(method: str, path: str, body: object) -> Any:
            kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
            answer = fetch(url + path, body, {**headers, "content-type": kind}, method)
            assert answer.status < 300, answer.body
            return json.loads(answer.body)

        return send

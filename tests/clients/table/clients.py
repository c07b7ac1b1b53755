"""The columns of the table. Each client gives a call eight seconds, one more than a member gives a request."""

import json
import os
import re
import shutil
import ssl
import subprocess
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable
from http.client import HTTPException, HTTPSConnection
from pathlib import Path
from typing import NamedTuple

from members import PEERS

from .cluster import ENDPOINTS, FAULTY, HOSTS, NO_ANSWER, WORK, ask, run

PROGRAMS = WORK / "programs"
# Debian's Python, for which the packages were fetched.
PYTHON = "/usr/bin/python3"


class Client(ABC):
    @abstractmethod
    def call(self) -> str | None:
        """Makes one write, and returns its error. Several calls may be under way."""

    @abstractmethod
    def uses_faulty_member(self) -> bool: ...

    def losses(self) -> dict[str, str]:
        """What the client has lost for good, each with its cause. No call follows."""
        return {}


def spawn(name: str, command: list[str], **variables: str) -> subprocess.Popen[str]:
    with open(f"{name}.log", "w") as log:
        pipe = subprocess.PIPE
        return subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=log, text=True, cwd=WORK, env=os.environ | variables)


def members_in_use(process: subprocess.Popen[str]) -> set[str]:
    lines = run("ss", "--tcp", "--numeric", "--processes", "state", "established", "dport = :2379")
    return set(re.findall(rf"([\d.]+)\]?:2379 .*pid={process.pid},", lines))


def error_of(*command: str) -> str | None:
    ended = subprocess.run(command, capture_output=True, text=True, check=False)
    return None if ended.returncode == 0 else " ".join(ended.stderr.split())


class Piped(Client):
    """A program that begins a put for each line of its input, and prints `ok` or `failed CAUSE` when that has ended.

    At the end of its input, it prints `WHAT CAUSE` for each loss.
    """

    def __init__(self, process: subprocess.Popen[str], members: set[str]) -> None:
        assert process.stdin and process.stdout
        self.process, self.input, self.output, self.members = process, process.stdin, process.stdout, members
        self.reading = threading.Lock()

    def call(self) -> str | None:
        os.write(self.input.fileno(), b"\n")
        with self.reading:
            line = self.output.readline().strip()
        assert line, f"{self.process.args!r} has ended"
        return None if line == "ok" else line.removeprefix("failed ")

    def uses_faulty_member(self) -> bool:
        return members_in_use(self.process) == self.members

    def losses(self) -> dict[str, str]:
        self.input.close()
        lost = dict(line.strip().split(" ", 1) for line in self.output)
        assert self.process.wait() == 0, f"{self.process.args!r} has failed"
        return lost


def go(name: str, endpoints: int) -> Client:
    command = [f"{PROGRAMS}/go/client", ENDPOINTS[1], *ENDPOINTS[:endpoints]]
    # The program's rival is connected to the second member.
    return Piped(spawn(name, command), {*HOSTS[:endpoints], HOSTS[1]})


def pick_first(name: str) -> Client:
    classes = f"{PROGRAMS}/java:{PROGRAMS}/java/usr/share/java/*:/usr/share/java/*"
    return Piped(spawn(name, ["java", "-XX:TieredStopAtLevel=1", "-cp", classes, "PickFirst", *HOSTS]), {FAULTY})


def round_robin(name: str) -> Client:
    command = [PYTHON, f"{Path(__file__).with_name('round_robin.py')}", *ENDPOINTS]
    return Piped(spawn(name, command, PYTHONPATH=f"{PROGRAMS}/grpcio"), set(HOSTS))


class Curl(Client):
    """A script with a list of targets. It takes the next one if curl has got no answer."""

    def __init__(self, hosts: list[str], *options: str) -> None:
        self.command = ["curl", "--silent", "--show-error", "--noproxy", "*", "--max-time", "8", *options]
        self.command += ["--data", '{"key":"Y3VybA=="}', "--write-out", "\n%{http_code} %{remote_ip}"]
        self.hosts, self.last_member = hosts, ""

    def call(self) -> str | None:
        for host in self.hosts:
            ended = subprocess.run([*self.command, f"http://{host}:2379/v3/kv/put"], capture_output=True, text=True, check=False)
            if ended.returncode == 0:
                code, self.last_member = ended.stdout.split()[-2:]
                return None if code == "200" else f"status {code}"
        return ended.stderr.splitlines()[-1]

    def uses_faulty_member(self) -> bool:
        return self.last_member == FAULTY


class Patroni(Client):
    """One node with Patroni's default times. Its calls are writes to its database."""

    def __init__(self, name: str, program: str, api: str, port: int) -> None:
        debian, home = PROGRAMS / "patroni-debian/usr", WORK / name
        postgres = debian / "lib/postgresql/15/bin"
        libraries = ":".join(map(str, debian.glob("lib/*-linux-gnu")))
        self.log = Path(f"{name}.log")
        self.psql = ["env", f"LD_LIBRARY_PATH={libraries}", f"{postgres}/psql", f"host=127.0.0.1 port={port} user=postgres"]
        settings = {
            "scope": name,
            "name": name,
            "restapi": {"listen": f"127.0.0.1:{port + 1000}", "connect_address": f"127.0.0.1:{port + 1000}"},
            # From a list, Patroni would choose at random. This way it learns the other members from this one.
            api: {"host": ENDPOINTS[0]},
            "watchdog": {"mode": "off"},
            "bootstrap": {"dcs": {"ttl": 30, "loop_wait": 10, "retry_timeout": 10}, "initdb": ["no-sync", {"locale": "C"}]},
            "postgresql": {
                "listen": f"127.0.0.1:{port}",
                "connect_address": f"127.0.0.1:{port}",
                "data_dir": f"{home}/data",
                "bin_dir": f"{postgres}",
                "authentication": {"superuser": {"username": "postgres"}, "replication": {"username": "replicator"}},
                "parameters": {"unix_socket_directories": f"{home}"},
                "pg_hba": ["local all all trust", "host all all 127.0.0.1/32 trust", "host replication all 127.0.0.1/32 trust"],
            },
        }
        home.mkdir()
        shutil.chown(home, "nobody")
        (home / "patroni.yml").write_text(json.dumps(settings))
        script, modules = debian / "bin/patroni", debian / "lib/python3/dist-packages"
        if program == "patroni-pypi":
            script, modules = PROGRAMS / program / "bin/patroni", PROGRAMS / program
        command = ["setpriv", "--reuid=nobody", "--regid=nogroup", "--clear-groups", PYTHON, f"{script}", f"{home}/patroni.yml"]
        self.process = spawn(name, command, HOME=f"{home}", PYTHONPATH=f"{modules}", LD_LIBRARY_PATH=libraries)

    def call(self) -> str | None:
        return error_of(*self.psql, "--no-psqlrc", "--command", "select lo_create(0)")

    def uses_faulty_member(self) -> bool:
        return "initialized a new cluster" in self.log.read_text() and members_in_use(self.process) == {FAULTY}

    def losses(self) -> dict[str, str]:
        assert self.process.poll() is None, "Patroni has ended"
        demotion = re.search(r"(?i)demot(ed|ing) self.*", self.log.read_text())
        return {"primary": demotion[0]} if demotion else {}


class Kubernetes(Client):
    """kube-apiserver with all endpoints. It has a watch for each kind of object, and each requires a leader."""

    def __init__(self, name: str) -> None:
        folder = WORK / name
        folder.mkdir()
        (folder / "tokens").write_text("secret,admin,1,system:masters\n")
        command = [
            f"{PEERS}/bin/kube-apiserver",
            "--etcd-servers=" + ",".join(f"http://{endpoint}" for endpoint in ENDPOINTS),
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            "--endpoint-reconciler-type=none",
            "--service-cluster-ip-range=10.96.0.0/16",
            f"--cert-dir={folder}",
            f"--token-auth-file={folder}/tokens",
            "--service-account-issuer=https://kubernetes.default.svc",
            # The key of the self-signed certificate also signs the tokens of service accounts.
            f"--service-account-key-file={folder}/apiserver.key",
            f"--service-account-signing-key-file={folder}/apiserver.key",
        ]
        self.process, self.log, self.authority = spawn(name, command), Path(f"{name}.log"), folder / "apiserver.crt"
        self.log_before = 0

    def ask(self, path: str, body: object = None) -> None:
        connection = HTTPSConnection("127.0.0.1", 6443, timeout=8, context=ssl.create_default_context(cafile=self.authority))
        headers = {"Authorization": "Bearer secret", "Content-Type": "application/json"}
        try:
            connection.request("POST" if body else "GET", path, json.dumps(body) if body else None, headers)
            answer = connection.getresponse()
            if answer.status >= 300:
                raise HTTPException(answer.read().decode())
        finally:
            connection.close()

    def call(self) -> str | None:
        try:
            self.ask("/api/v1/namespaces/default/configmaps", {"metadata": {"generateName": "call-"}})
        except NO_ANSWER as error:
            return " ".join(str(error).split())
        return None

    def uses_faulty_member(self) -> bool:
        self.ask("/readyz")
        self.log_before = len(self.log.read_text())
        watchers = re.search(r"(?m)^etcd_debugging_mvcc_watcher_total (\d+)", ask(FAULTY, "/metrics"))
        # All other clients together have at most six.
        return watchers is not None and int(watchers[1]) > 10

    def losses(self) -> dict[str, str]:
        """When the watch of a cache ends, the server ends all watches of that kind, and lists its objects again."""
        assert self.process.poll() is None, "kube-apiserver has ended"
        causes = re.findall(r"watch chan error: (.*)", self.log.read_text()[self.log_before :])
        return {"watch": "; ".join(sorted(set(causes)))} if causes else {}


class Column(NamedTuple):
    start: Callable[[str], Client]
    # The arguments of tests/support/fetch.sh.
    programs: list[str]


CLIENTS = {
    "go": Column(lambda name: go(name, endpoints=3), ["go"]),
    "one-endpoint": Column(lambda name: go(name, endpoints=1), ["go"]),
    "patroni-debian": Column(lambda name: Patroni(name, "patroni-debian", "etcd3", 5001), ["patroni-debian"]),
    "patroni-pypi": Column(lambda name: Patroni(name, "patroni-pypi", "etcd3", 5002), ["patroni-debian", "patroni-pypi"]),
    "patroni-v2": Column(lambda name: Patroni(name, "patroni-pypi", "etcd", 5003), ["patroni-debian", "patroni-pypi"]),
    "pick-first": Column(pick_first, ["java"]),
    "round-robin": Column(round_robin, ["grpcio"]),
    "curl": Column(lambda _: Curl(list(HOSTS)), []),
    "curl-name": Column(lambda _: Curl(["store"], "--resolve", f"store:2379:{','.join(HOSTS)}", "--retry", "1"), []),
    "kubernetes": Column(Kubernetes, ["kubernetes"]),
}

"""Captures what a real kube-apiserver stores, and makes copies of it with other names, IDs and times."""

import json
import random
import re
import time
from typing import NamedTuple

from members import PEERS, Machine, Member, fetch, free_port, until

from .backup import varint
from .samples import NAMESPACE, PATHS, POD, RANDOM, WORDS, creations, updates

IDS = RANDOM.encode() + rb"[0-9a-f]{28}|[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}"
LOGIN = {"authorization": "Bearer secret"}
DIRECTORIES = {"Node": "minions", "Service": "services/specs", "Lease": "leases/kube-node-lease"}


class Template(NamedTuple):
    """The format strings of a key and of each version of its value. The blank `timeN` is the time of version N."""

    key: bytes
    versions: list[bytes]


class Blanks(dict[bytes, bytes]):
    """The values for one copy of a template. An ID is drawn when it is first needed."""

    def __missing__(self, original: bytes) -> bytes:
        self[original] = b"-".join(random.randbytes(len(part) // 2).hex().encode() for part in original.split(b"-"))
        return self[original]


class ApiServer:
    def __init__(self, machine: Machine, member: Member) -> None:
        port, folder = free_port(), machine.folder
        self.member, self.url = member, f"https://127.0.0.1:{port}"
        (folder / "tokens").write_text('secret,admin,1,"system:masters"\n')
        machine.start(
            "kube-apiserver", PEERS / "bin/kube-apiserver", f"--etcd-servers={member.url}", f"--secure-port={port}",
            "--bind-address=127.0.0.1", "--advertise-address=127.0.0.1", "--endpoint-reconciler-type=none",
            f"--cert-dir={folder}", f"--token-auth-file={folder}/tokens", "--service-cluster-ip-range=10.96.0.0/16",
            "--service-account-issuer=bench", f"--service-account-key-file={folder}/apiserver.key",
            f"--service-account-signing-key-file={folder}/apiserver.key",
        )
        until("ready kube-apiserver", lambda: fetch(f"{self.url}/readyz", None, LOGIN).status == 200)
        self.kubectl = [f"{PEERS}/bin/kubectl", "--kubeconfig=/dev/null", f"--server={self.url}", "--token=secret"]
        self.kubectl += ["--insecure-skip-tls-verify", f"--cache-dir={folder}/kubectl"]

    def send(self, method: str, path: str, body: object) -> None:
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        answer = fetch(self.url + path, body, LOGIN | {"content-type": kind}, method)
        assert answer.status < 300, json.loads(answer.body)["message"]

    def capture(self) -> dict[str, Template]:
        names, blanks = dict[str, str](), {word.encode(): blank for word, blank in WORDS.items()}
        stored: dict[str, list[bytes]] = {}
        for version in range(7):
            # Each version has its own seconds, so a timestamp shows which version has set it.
            time.sleep(1.01 - time.time() % 1)
            first, now = int(time.time()), time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
            for kind, manager, method, subresource, body in updates(version, now) if version else creations(now):
                path = f"{PATHS[kind]}/{names[kind]}{subresource}" if version else PATHS[kind]
                self.send(method, f"{path}?fieldManager={manager}", body)
                if not version:
                    names[kind] = body["metadata"]["name"]
                    scope = f"{NAMESPACE}/" if NAMESPACE in path else ""
                    stored[kind] = [f"/registry/{DIRECTORIES.get(kind, kind.lower() + 's')}/{scope}{names[kind]}".encode()]
                value = self.member.get(stored[kind][0])
                assert value, stored[kind][0]
                stored[kind].append(value)
            seconds = range(first, int(time.time()) + 1)
            # A deletion timestamp lies one grace period ahead.
            blanks |= {varint(second + ahead): b"time%d" % version for second in seconds for ahead in (30, 0)}
        self.send("DELETE", f"{PATHS['Pod']}/{POD}", {"gracePeriodSeconds": 0})
        pattern = re.compile(b"|".join([b"%", IDS, *map(re.escape, blanks)]))

        def with_blanks(value: bytes) -> bytes:
            return pattern.sub(lambda match: b"%%" if match[0] == b"%" else b"%%(%b)b" % blanks.get(match[0], match[0]), value)

        return {kind: Template(with_blanks(key), [*map(with_blanks, values)]) for kind, (key, *values) in stored.items()}

"""The etcd member that is backed up, and the loads on it."""

import json
import random
import subprocess
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

from members import Machine, encoded, until

# Two such values fit into a page of etcd. With 2,000 bytes, its database would be twice the size of the data.
VALUE_BYTES = 1950
WARM_UP_SECONDS = 1
# Each client of `decklog bench` repeats one random value. With few clients, the backup would compress to nothing.
CLIENTS = 2000
LEASE_CLIENTS = 16
MAX_TRANSACTION_PUTS = 10_000


def protobuf_field(number: int, content: bytes) -> bytes:
    """Encodes a length-delimited field of less than 16 KiB."""
    high, low = divmod(len(content), 128)
    return bytes((number << 3 | 2, low | 128, high) if high else (number << 3 | 2, low)) + content


class Gateway(HTTPConnection):
    """A persistent connection to etcd's JSON gateway."""

    def call(self, path: str, request: object) -> Any:
        self.request("POST", f"/v3/{path}", json.dumps(request).encode())
        response = self.getresponse()
        assert response.status == 200, response.read()
        return json.load(response)

    def revision(self) -> int:
        return int(self.call("kv/range", {"key": encoded("absent"), "serializable": True})["header"]["revision"])


class Source:
    def __init__(self, machine: Machine, decklog: Path, etcd_directory: Path, keys: int) -> None:
        self.decklog, self.etcd_directory, self.keys = decklog, etcd_directory, keys
        # The snapshot count is the default since etcd 3.6.
        flags = ["--snapshot-count=10000", f"--quota-backend-bytes={16 << 30}", f"--max-txn-ops={MAX_TRANSACTION_PUTS}"]
        [self.member] = machine.cluster("e", *flags, program=etcd_directory / "etcd")
        self.pid = machine.processes["e"].pid
        self.endpoints = f"--endpoints={self.member.url}"

    def gateway(self) -> closing[Gateway]:
        return closing(Gateway(self.member.url.removeprefix("http://"), timeout=300))

    def revision(self) -> int:
        with self.gateway() as gateway:
            return gateway.revision()

    def database_mib(self) -> float:
        return int(self.member.call("maintenance/status", {})["dbSize"]) / 2**20

    def etcdctl(self, *arguments: str | Path) -> None:
        command = [self.etcd_directory / "etcdctl", self.endpoints, "--command-timeout=300s", *arguments]
        result = subprocess.run(command, capture_output=True, text=True, check=False)
        assert result.returncode == 0, result.stderr

    def fill(self, value_bytes: int) -> None:
        """Writes each key of `decklog bench` once. Transactions over gRPC are much faster than puts or the gateway."""
        batch = min(MAX_TRANSACTION_PUTS, 1_400_000 // (value_bytes + 40))
        curl = ["curl", "--silent", "--show-error", "--noproxy", "*", "--http2-prior-knowledge", "--data-binary", "@-"]
        curl += ["--header", "content-type: application/grpc", f"{self.member.url}/etcdserverpb.KV/Txn"]

        def put(number: int) -> bytes:
            request = protobuf_field(1, b"bench/%018d" % number) + protobuf_field(2, random.randbytes(value_bytes))
            # TxnRequest.success, and RequestOp.request_put.
            return protobuf_field(2, protobuf_field(2, request))

        def write(first: int) -> None:
            message = b"".join(map(put, range(first, min(first + batch, self.keys))))
            response = subprocess.check_output(curl, input=len(message).to_bytes(5, "big") + message)
            assert response, "etcd rejected a transaction"

        with ThreadPoolExecutor(3) as pool:
            list(pool.map(write, range(0, self.keys, batch)))
        # A new watch repeats the last 100 revisions, which should be ordinary writes.
        self.write_revisions(200, value_bytes)

    def bench(self, *arguments: str) -> list[str]:
        return [f"{self.decklog}", "bench", *arguments, "--json", self.endpoints, f"--seed={random.getrandbits(32)}"]

    def write_revisions(self, count: int, value_bytes: int) -> None:
        clients = min(CLIENTS, CLIENTS * VALUE_BYTES // value_bytes)
        command = self.bench("fill", f"--keys={count}", f"--value-size={value_bytes}", f"--clients={clients}")
        errors = json.loads(subprocess.check_output(command))["errors"]
        assert not errors, errors

    @contextmanager
    def load(self, rate: int, from_revision: int = 0) -> Iterator[dict[str, Any]]:
        """Overwrites random keys during the block. Afterwards, the result holds the report of `decklog bench`."""
        command = self.bench("put", "--steered", f"--rate={rate}", f"--keys={self.keys}", f"--pid={self.pid}")
        command += [f"--value-size={VALUE_BYTES}", f"--clients={CLIENTS}"]
        report: dict[str, Any] = {}
        revision = self.revision()
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as tool:
            assert tool.stdin
            # The tool starts with a burst of the puts that became due while it connected.
            until("first put", lambda: self.revision() > revision)
            time.sleep(WARM_UP_SECONDS)
            until(f"revision {from_revision}", lambda: self.revision() >= from_revision)
            tool.stdin.write(b"\n")
            yield report
            report.update(json.loads(tool.communicate()[0]))

    @contextmanager
    def sample_revisions(self) -> Iterator[dict[int, float]]:
        """Reads the current revision 20 times a second during the block, and records when each was first seen."""
        seen: dict[int, float] = {}
        done = threading.Event()

        def sample() -> None:
            with self.gateway() as gateway:
                while not done.wait(0.05):
                    seen.setdefault(gateway.revision(), time.time())

        with ThreadPoolExecutor(1) as pool:
            sampler = pool.submit(sample)
            try:
                yield seen
            finally:
                done.set()
            sampler.result()

    def grant_leases(self, rate: int, seconds: float) -> float:
        """Grants leases and writes a key for each, which `decklog bench` cannot do. Returns the rate achieved."""
        start = time.monotonic()

        def grant(client: int) -> int:
            granted = 0
            with self.gateway() as gateway:
                while time.monotonic() < start + seconds:
                    time.sleep(max(0, start + (granted * LEASE_CLIENTS + client) / rate - time.monotonic()))
                    lease = gateway.call("lease/grant", {"TTL": 3600})["ID"]
                    value = encoded(random.randbytes(VALUE_BYTES))
                    gateway.call("kv/put", {"key": encoded(f"leased/{lease}"), "value": value, "lease": lease})
                    granted += 1
            return granted

        with ThreadPoolExecutor(LEASE_CLIENTS) as pool:
            return sum(pool.map(grant, range(LEASE_CLIENTS))) / (time.monotonic() - start)

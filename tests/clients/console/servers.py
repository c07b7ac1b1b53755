"""The servers that only the console's tests need: `decklog ui` and kube-apiserver."""

import json
import subprocess
import unittest
from collections.abc import Callable
from pathlib import Path
from typing import Any

from members import DECKLOG, PEERS, Answer, Machine, Member, fetch, free_port, until

KUBE_APISERVER = PEERS / "bin/kube-apiserver"


def relayed(link: str, path: str, body: object, method: str | None = None) -> Answer:
    """A request to `decklog ui`, with the secret of its link."""
    site, secret = link.split("/ui/#secret=")
    return fetch(site + path, body, {"decklog-secret": secret}, method)


class ConsoleMachine(Machine):
    def member(self, *flags: str) -> Member:
        """A single member with the console."""
        return self.cluster("a", "--enable-ui", *flags)[0]

    def ui(self, member: Member, *flags: str, timeout: str = "60s") -> str:
        """Starts `decklog ui`, and returns its link."""
        name = f"ui-{len(self.processes)}"
        self.start(name, DECKLOG, "ui", f"--endpoints={member.url}", f"--command-timeout={timeout}", *flags)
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
        if not KUBE_APISERVER.exists():
            raise unittest.SkipTest("SKIPPED: kube-apiserver is missing; `tests/support/fetch.sh kubernetes` fetches it")
        port, key = free_port(), self.folder / "apiserver.key"
        (self.folder / "tokens").write_text('secret,admin,1,"system:masters"\n')
        self.start(
            "kube-apiserver",
            KUBE_APISERVER,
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
        self.kubectl_flags = [f"--server={url}", "--token=secret", "--insecure-skip-tls-verify"]
        until("ready kube-apiserver", lambda: fetch(f"{url}/readyz", None, headers).status == 200)

        def send(method: str, path: str, body: object) -> Any:
            kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
            answer = fetch(url + path, body, {**headers, "content-type": kind}, method)
            assert answer.status < 300, answer.body
            return json.loads(answer.body)

        return send

    def kubectl(self, arguments: list[str], folder: Path) -> subprocess.CompletedProcess[str]:
        """Runs kubectl in a folder, against the server of `kubernetes`."""
        own = ["--kubeconfig=/dev/null", f"--cache-dir={self.folder / 'kubectl'}", *self.kubectl_flags]
        command = [f"{PEERS / 'bin/kubectl'}", *own, *arguments]
        return subprocess.run(command, check=False, cwd=folder, capture_output=True, text=True)

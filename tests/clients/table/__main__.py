"""Runs a trial with Decklog and one with etcd for each fault, compares their cells, and prints the table."""

import argparse
import json
import os
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

from members import ETCD, PEERS, ROOT

from .clients import CLIENTS
from .faults import FAULTS
from .verdict import Cell, Outcome, differences, is_accepted

ATTEMPTS = 3
# By client, the cells of Decklog and of etcd.
Row = dict[str, tuple[Cell, Cell]]


def begin_trial(program: Path, fault: str, clients: list[str], logs: Path) -> subprocess.Popen[bytes]:
    shutil.rmtree(logs, ignore_errors=True)
    logs.mkdir(parents=True)
    command = ["unshare", "--net", "--mount", "--pid", "--fork", "--mount-proc"]
    command += [sys.executable, "-B", "-m", "table.trial", f"{program}", fault, *clients]
    # Other variables, such as those for proxies or for etcd, must not reach members and clients.
    variables = {"PATH": os.environ["PATH"], "DECKLOG_PEERS": f"{PEERS}", "PYTHONPATH": os.environ["PYTHONPATH"]}
    with open(logs / "trial.log", "w") as log:
        # In a session of its own, the trial outlives even a kill of this group. It sees its input end, and thaws its disks.
        pipe = subprocess.PIPE
        return subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=log, cwd=logs, env=variables, start_new_session=True)


def outcome_of(trial: subprocess.Popen[bytes], logs: Path) -> Outcome:
    assert trial.stdout
    if trial.wait(timeout=600) != 0:
        sys.exit(f"{(logs / 'trial.log').read_text()[-3000:]}\nThe trial has failed. Its logs are in {logs}.")
    outcome: Outcome = json.load(trial.stdout)
    return outcome


def measure(decklog: Path, fault: str, clients: list[str], logs: Path) -> Row:
    """A disturbed row is repeated. A disturbance that comes each time is the product's doing, so the last attempt counts."""
    programs = {logs / fault / "decklog": decklog, logs / fault / "etcd": ETCD}
    for _ in range(ATTEMPTS):
        with ExitStack() as stack:
            trials = {folder: begin_trial(program, fault, clients, folder) for folder, program in programs.items()}
            ours, theirs = (outcome_of(stack.enter_context(trial), folder) for folder, trial in trials.items())
        if not ours["disturbance"] and not theirs["disturbance"]:
            break
        print(f"{fault} was disturbed. Decklog: {ours['disturbance']}. etcd: {theirs['disturbance']}.", flush=True)
    if not ours["cells"] or not theirs["cells"]:
        sys.exit(f"{fault} could not be staged. The logs are in {logs / fault}.")
    return {client: (ours["cells"][client], theirs["cells"][client]) for client in clients}


def shown(cell: Cell) -> str:
    return " ".join([str(cell["failed"]), *sorted(cell["lost"])])


def judge(fault: str, client: str, decklog: Cell, etcd: Cell) -> tuple[str, bool]:
    """Returns the text of the cell, and whether it passes."""
    worse = differences(decklog, etcd)
    refused = {what: cause for what, cause in worse.items() if not is_accepted(fault, client, what, cause)}
    for what, cause in refused.items():
        print(f"WORSE: {fault}, {client}, {what}: {cause}", flush=True)
    text = f"{shown(decklog)} / {shown(etcd)}"
    return f"**{text}**" if refused else f"*{text}*" if worse else text, not refused


def main() -> None:
    parser = argparse.ArgumentParser("tests/clients/table.sh", epilog=f"Faults: {', '.join(FAULTS)}. Clients: {', '.join(CLIENTS)}.")
    parser.add_argument("--logs", type=Path, required=True, help=argparse.SUPPRESS)
    parser.add_argument("binary", type=Path)
    parser.add_argument("names", nargs="*")
    arguments = parser.parse_args()
    if unknown := set(arguments.names) - {*FAULTS, *CLIENTS}:
        parser.error(f"there is no fault or client {', '.join(unknown)}")
    faults = [name for name in FAULTS if name in arguments.names] or list(FAULTS)
    clients = [name for name in CLIENTS if name in arguments.names] or list(CLIENTS)
    programs = {it for name in clients for it in CLIENTS[name].programs}
    subprocess.run([ROOT / "tests/support/fetch.sh", "basics", "file-systems", "etcd", *programs], check=True)
    (PEERS / "table").mkdir(exist_ok=True)

    lines, passes = [["fault", "calls", *clients], ["---"] * (2 + len(clients))], []
    for fault in faults:
        # A mixed cluster has no v2 API.
        if not (present := [name for name in clients if name != "patroni-v2" or not FAULTS[fault].mixed]):
            continue
        row = measure(arguments.binary, fault, present, arguments.logs)
        judged = {client: judge(fault, client, *cells) for client, cells in row.items()}
        passes += [passed for _, passed in judged.values()]
        lines.append([fault, str(row[present[0]][0]["calls"]), *(judged[name][0] if name in judged else "" for name in clients)])
    print("\nFailed calls and losses, as Decklog / etcd. *This* is an accepted difference, and **this** is worse than etcd.\n")
    print(*(f"| {' | '.join(line)} |" for line in lines), sep="\n")
    print(f"\ncells: {sum(passes)} passed, {passes.count(False)} failed")
    if not passes or not all(passes):
        sys.exit(f"The logs are in {arguments.logs}.")


main()

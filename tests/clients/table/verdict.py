"""When a cell of Decklog is worse than etcd's, and which differences are accepted."""

from typing import NamedTuple, TypedDict

CALLS_PER_SECOND = 2
# A fault begins and ends, and at each of these moments chance decides about the calls of one second. An election begins at a
# random time within one election timeout, and a member that turns sick cuts its connections a second after its GOAWAY.
TOLERANCE = 2 * CALLS_PER_SECOND


class Cell(TypedDict):
    calls: int
    failed: int
    # What the client has lost, each with its cause.
    lost: dict[str, str]


class Outcome(TypedDict):
    cells: dict[str, Cell]
    # Something that the test has not staged, and that may have changed the cells.
    disturbance: str | None


class Accepted(NamedTuple):
    faults: list[str]
    clients: list[str]
    # Losses, or "calls" for more failed calls.
    what: list[str]
    # The cause of a loss must contain this.
    cause: str = ""


# The stalls that last beyond the request timeout, while a leader goes on.
LONG_STALLS = ["log-30", "store-30", "leader-30"]

ACCEPTED = [
    # A quiet watch resumes elsewhere, and may find its revision compacted. A campaign waits with such a watch.
    Accepted(LONG_STALLS, ["go", "one-endpoint", "kubernetes"], ["watch", "campaign"], cause="compacted"),
    # A client with only that endpoint loses its leases, and gRPC's back-off delays its return.
    Accepted(LONG_STALLS, ["one-endpoint"], ["lease", "calls"]),
    # A call that waits for a lock at a sick member fails, and gives up its place.
    Accepted(LONG_STALLS, ["go", "one-endpoint"], ["place"], cause="Unavailable"),
    # curl takes the next address of a name only if it cannot connect, but a sick member keeps its port open for probes.
    Accepted(["full", "full-mixed", *LONG_STALLS], ["curl-name"], ["calls"]),
]


def differences(decklog: Cell, etcd: Cell) -> dict[str, str]:
    """In what Decklog's cell is worse, each with its cause."""
    worse = {what: cause for what, cause in decklog["lost"].items() if what not in etcd["lost"]}
    # Patroni acts every ten seconds. If both databases were demoted, the time without them depends on the phases of these loops.
    if decklog["failed"] > etcd["failed"] + TOLERANCE and "primary" not in etcd["lost"]:
        worse["calls"] = f"{decklog['failed']} have failed, and {etcd['failed']} with etcd"
    return worse


def is_accepted(fault: str, client: str, what: str, cause: str) -> bool:
    return any(fault in it.faults and client in it.clients and what in it.what and it.cause in cause for it in ACCEPTED)

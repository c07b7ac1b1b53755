"""Simulates the writes of a cluster with 300 nodes. benches/results/objects.md states the assumptions."""

import itertools
import random
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from .backup import Backup, varint
from .templates import Blanks, Template

NODES, APPS, REPLICAS = 300, 900, 10
# The measured namespace has this many of the applications. A restore writes their objects without a controller.
NAMESPACE, MEASURED_APPS = "team-00", 200
WORKLOAD_KINDS = ("Deployment", "ReplicaSet", "EndpointSlice")
KINDS = ("ServiceAccount", "ConfigMap", "Secret", "Service", *WORKLOAD_KINDS)
WRITTEN_OBJECTS = 1 + MEASURED_APPS * (len(KINDS) - 2)
START, HOUR, SEGMENT_SECONDS, RENEWAL_SECONDS = 1_790_000_000, 3600, 3, 10
# Yields the seconds until its next step.
Activity = Iterator[int]


class History(NamedTuple):
    """What a generated backup holds. The hour `since` starts just before a full backup, and so does `revision`."""

    since: int
    revision: int
    changes_in_hour: int
    changes: int
    description: str


class Object:
    def __init__(self, template: Template, names: dict[bytes, bytes], lease: int = 0) -> None:
        self.template, self.blanks, self.lease = template, Blanks(names), lease
        self.key = template.key % self.blanks
        self.is_listed = self.blanks.get(b"namespace") == NAMESPACE.encode() and not lease
        self.created = self.writes = self.version = 0


def app_names(app: int) -> dict[bytes, bytes]:
    team = app // 20 if app >= MEASURED_APPS else 0
    return {b"namespace": b"team-%02d" % team, b"app": b"service-%03d" % app, b"setting": b"0" * 16}


class Cluster:
    def __init__(self, templates: dict[str, Template], directory: Path) -> None:
        self.templates, self.backup, self.suffixes = templates, Backup(directory), itertools.count()
        # The hour before the backup starts fills the store with Events.
        self.now, self.lease = START - HOUR, 0
        self.due: defaultdict[int, list[Activity]] = defaultdict(list)
        self.listed_changes: defaultdict[int, int] = defaultdict(int)
        self.events: list[bytes] = []
        for namespace in sorted({app_names(app)[b"namespace"] for app in range(APPS)}):
            self.create("Namespace", {b"namespace": namespace})
        self.apps = [{kind: self.create(kind, app_names(app)) for kind in KINDS} for app in range(APPS)]
        self.pods = [[self.create("Pod", self.pod_names(app), 4) for _ in range(REPLICAS)] for app in range(APPS)]
        for node in range(NODES):
            self.due[self.now + node].append(self.renew("Node", node, 300))
            self.due[self.now + node].append(self.renew("Lease", node, RENEWAL_SECONDS))

    def run(self, seconds: int) -> History:
        full_backups = []
        for now in range(START - HOUR, START + seconds):
            self.now, self.backup.microseconds = now, now * 1_000_000
            if self.now == START:
                self.backup.entries.clear()
                self.listed_changes.clear()
                first_revision = self.backup.revision
            if (self.now - START) % 60 == 0:
                self.due[self.now].insert(0, self.lease_events())
            app = random.randrange(MEASURED_APPS) if self.now % 10 == 0 else random.randrange(MEASURED_APPS, APPS)
            for activity in *self.due.pop(self.now, ()), self.replace_pod(app):
                if pause := next(activity, 0):
                    self.due[self.now + pause].append(activity)
            if now >= START and (now - START + 1) % SEGMENT_SECONDS == 0 and self.backup.end_segment():
                full_backups.append((now, self.backup.revision - 1))
        since, revision = max(point for point in full_backups[1:] if point[0] + HOUR < self.now)
        size = sum(file.stat().st_size for file in self.backup.directory.rglob("*") if file.is_file())
        description = (
            f"{self.backup.revision - first_revision:,} revisions in {self.backup.segment:,} segments "
            f"({self.backup.log_bytes / 1e6:,.0f} MB), and {len(full_backups)} full backups of {len(self.backup.keys):,} keys "
            f"({self.backup.full_bytes / 1e6:.0f} MB each), compressed to {size / 1e6:,.0f} MB"
        )
        changes = self.listed_changes
        in_hour = sum(changes[second] for second in range(since, since + HOUR))
        return History(since, revision, in_hour, sum(changes.values()), description)

    def renew(self, kind: str, node: int, seconds: int) -> Activity:
        renewed = self.create(kind, {b"node": b"worker-%03d" % node})
        while True:
            self.write(renewed, 1)
            yield seconds

    def lease_events(self) -> Activity:
        """The API server attaches the Events of one minute to one lease."""
        lease, events = self.now, list[bytes]()
        self.lease, self.events = lease, events
        self.backup.grant(lease, HOUR + 60)
        yield HOUR + 60
        self.backup.delete(events, lease)

    def replace_pod(self, app: int) -> Activity:
        objects, new = self.apps[app], self.create("Pod", self.pod_names(app))
        if random.random() < 0.1:
            setting = random.randbytes(8).hex().encode()
            for changed in objects["ConfigMap"], objects["Deployment"]:
                changed.blanks[b"setting"] = setting
                self.write(changed, changed.version)
        for kind in WORKLOAD_KINDS:
            self.write(objects[kind], 1)
        for version in 1, 2, 3, 4:
            yield random.randint(1, 8)
            self.write(new, version)
            self.report_event(app)
        for kind in WORKLOAD_KINDS:
            self.write(objects[kind], 2)
        self.pods[app].append(new)
        old = self.pods[app].pop(0)
        for version in 5, 6:
            self.write(old, version)
            self.report_event(app)
            yield random.randint(1, 8)
        self.backup.delete([old.key])
        self.listed_changes[self.now] += old.is_listed

    def report_event(self, app: int) -> None:
        event = Object(self.templates["Event"], self.pod_names(app), self.lease)
        self.write(event, 0)
        self.events.append(event.key)

    def pod_names(self, app: int) -> dict[bytes, bytes]:
        # The odd factor scatters the suffixes, and never repeats one.
        suffix = b"%08x" % (next(self.suffixes) * 0x9E3779B1 % 2**32)
        return app_names(app) | {b"suffix": suffix, b"node": b"worker-%03d" % random.randrange(NODES)}

    def create(self, kind: str, names: dict[bytes, bytes], last_version: int = 0) -> Object:
        created = Object(self.templates[kind], names)
        for version in range(last_version + 1):
            self.write(created, version)
        return created

    def write(self, written: Object, version: int) -> None:
        written.blanks[b"time%d" % version] = varint(self.now)
        written.created = written.created or self.backup.revision + 1
        written.writes, written.version = written.writes + 1, version
        value = written.template.versions[version] % written.blanks
        self.backup.put(written.key, value, written.created, written.writes, written.lease)
        self.listed_changes[self.now] += written.is_listed

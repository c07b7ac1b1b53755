"""Writes a continuous backup as one member would, but on a simulated clock. See docs/internals/backup-format.md."""

import ctypes
import hashlib
import json
import struct
from functools import lru_cache
from pathlib import Path

ZSTD = ctypes.CDLL("libzstd.so.1")
PUT, DELETION, ROW, REMOVAL = 1, 2, 3, 4
PART_BYTES = 2 << 20
MIN_LOG_BYTES = 256 << 20


@lru_cache(1 << 16)
def varint(number: int) -> bytes:
    return bytes((number,)) if number < 128 else bytes((number & 127 | 128,)) + varint(number >> 7)


def lease_effect(kind: int, lease: int, value: bytes) -> bytes:
    return struct.pack("<BIBI", kind, 13 + len(value), 0, 8) + lease.to_bytes(8) + value


class Backup:
    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.index = self.revision = 1
        self.microseconds = self.segment = self.log_bytes = self.full_bytes = self.next_full_at = 0
        self.previous: str | None = None
        self.entries: list[bytes] = []
        # The effects that make up a full backup. The keys are in the order of their last write.
        self.leases: dict[int, bytes] = {}
        self.keys: dict[bytes, bytes] = {}

    def put(self, key: bytes, value: bytes, created: int, version: int, lease: int) -> None:
        self.revision += 1
        pair = b"\x0a%b%b\x10%b\x18%b\x20%b\x2a%b%b%b" % (
            varint(len(key)), key, varint(created), varint(self.revision), varint(version), varint(len(value)), value,
            b"\x30" + varint(lease) if lease else b"",
        )
        self.keys.pop(key, None)
        self.keys[key] = struct.pack("<BIqI", PUT, 12 + len(pair), self.revision, 0) + pair
        self.append(self.keys[key])

    def delete(self, keys: list[bytes], revoked_lease: int = 0) -> None:
        self.revision += 1
        effects = []
        for number, key in enumerate(keys):
            del self.keys[key]
            pair = b"\x0a" + varint(len(key)) + key
            effects.append(struct.pack("<BIqI", DELETION, 12 + len(pair), self.revision, number) + pair)
        if self.leases.pop(revoked_lease, None):
            effects.append(lease_effect(REMOVAL, revoked_lease, b""))
        self.append(b"".join(effects))

    def grant(self, lease: int, seconds: int) -> None:
        self.leases[lease] = lease_effect(ROW, lease, struct.pack(">qq", seconds, 0))
        self.append(self.leases[lease])

    def append(self, effects: bytes) -> None:
        self.index += 1
        self.microseconds += 1
        self.entries.append(struct.pack("<QQqqI", self.index, 2, self.revision, self.microseconds, len(effects)) + effects)

    def end_segment(self) -> bool:
        """Saves the entries, and a full backup if one is due. Returns whether one was."""
        content, self.entries = b"".join(self.entries), []
        self.segment += 1
        self.log_bytes += len(content)
        end = {"index": self.index, "term": 2, "revision": self.revision, "time": self.microseconds}
        position = {"run": 1, "end": end, "log_bytes": self.log_bytes}
        author = {"member": 1, "incarnation": 1}
        about = {"cluster": "1", "previous": self.previous, "author": author, "times": {"checked_after": 0}}
        self.previous = self.save(f"log/{self.segment // 1000:07}/{self.segment:010}", about | position, content)
        if self.log_bytes <= self.next_full_at:
            return False
        parts = [bytearray()]
        for effect in *self.leases.values(), *self.keys.values():
            if len(parts[-1]) >= PART_BYTES:
                parts.append(bytearray())
            parts[-1] += effect
        name, state = f"base/{self.segment:010}", b"".join(parts)
        digests = [self.save(f"{name}/{number:06}", None, bytes(part)) for number, part in enumerate(parts)]
        manifest = json.dumps({"parts": digests, "state": hashlib.sha256(state).hexdigest()}).encode()
        self.save(f"{name}/manifest", {"segment": self.previous, "bytes": len(state), "parts": len(parts), **position}, manifest)
        self.full_bytes, self.next_full_at = len(state), self.log_bytes + max(2 * len(state), MIN_LOG_BYTES)
        return True

    def save(self, name: str, about: object, content: bytes) -> str:
        name = f"timeline-1/{name}"
        frame = ctypes.create_string_buffer(len(content) + len(content) // 128 + 1024)
        length = ZSTD.ZSTD_compress(frame, ctypes.c_size_t(len(frame)), content, ctypes.c_size_t(len(content)), 1)
        assert length > 0, f"zstd error {length}"
        header = json.dumps({"name": name, "bytes": len(content), "encryption": None, "about": about})
        data = f"decklog backup 1\n{header}\n".encode() + ctypes.string_at(frame, length)
        digest = hashlib.sha256(data)
        (self.directory / name).parent.mkdir(parents=True, exist_ok=True)
        (self.directory / name).write_bytes(data + digest.digest())
        return digest.hexdigest()

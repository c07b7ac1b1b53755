"""Creates the network devices `near` and `far`, and passes packets between them after the given number of milliseconds.

Unlike a proxy, this delays TCP's acknowledgements, too. Unlike netem, it needs no optional module of the kernel.
"""

import fcntl
import os
import select
import struct
import sys
import time
from collections import deque
from contextlib import suppress

TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x1, 0x1000


def create_device(name: bytes) -> int:
    device = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", name, IFF_TUN | IFF_NO_PI))
    return device


def forward(delay_seconds: float) -> None:
    far, near = create_device(b"far"), create_device(b"near")
    # TCP's windows bound this queue.
    packets: deque[tuple[float, int, bytes]] = deque()
    while True:
        timeout = max(0, packets[0][0] - time.monotonic()) if packets else None
        for source in select.select([near, far], [], [], timeout)[0]:
            packets.append((time.monotonic() + delay_seconds, far if source == near else near, os.read(source, 1 << 16)))
        while packets and packets[0][0] <= time.monotonic():
            _, target, packet = packets.popleft()
            # A device that is not up yet loses the packet.
            with suppress(OSError):
                os.write(target, packet)


if __name__ == "__main__":
    forward(float(sys.argv[1]) / 1000)

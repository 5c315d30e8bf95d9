"""Returns each packet of a TUN device after a delay: `python delay_line.py SECONDS`, until its input is closed.

Many kernels of containers and virtual machines lack netem. This is a process of its own, so that the threads of a
benchmark add nothing to the delay.
"""

import contextlib
import fcntl
import os
import select
import struct
import sys
import time
from collections import deque
from pathlib import Path
from typing import Final

DEVICE: Final = "delay"
_TUNSETIFF: Final = 0x400454CA
_IFF_TUN_NO_PI: Final = 0x1001
_MAX_PACKET: Final = 1 << 16


def main(delay_s: float) -> None:
    """Create the device, print a line, and delay its packets."""
    device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(device, _TUNSETIFF, struct.pack("16sH", DEVICE.encode(), _IFF_TUN_NO_PI))
    for interface in ("all", DEVICE):  # Packets return through another interface than the one of their sender.
        Path(f"/proc/sys/net/ipv4/conf/{interface}/rp_filter").write_text("0")
    with contextlib.suppress(PermissionError):  # A network does not wait for the processor.
        os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
    os.write(1, b"ready\n")
    packets = deque[tuple[float, bytes]]()
    while True:
        timeout_s = max(packets[0][0] - time.monotonic(), 0) if packets else None
        readable, _, _ = select.select((device, 0), (), (), timeout_s)
        if 0 in readable:
            return
        if readable:
            packets.append((time.monotonic() + delay_s, os.read(device, _MAX_PACKET)))
        while packets and packets[0][0] <= time.monotonic():
            os.write(device, packets.popleft()[1])


if __name__ == "__main__":
    main(float(sys.argv[1]))

"""The memory, threads and file descriptors of the services over time."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

import psutil

from lab.sites.node import SERVICES, Node


@dataclass(frozen=True, slots=True)
class Usage:
    """The highest values of one service on any node."""

    resident_mb: float
    threads: int
    descriptors: int

    def __str__(self) -> str:
        return f"{self.resident_mb:.1f} {self.threads:3} {self.descriptors:3}"


_COLUMN: Final = 18
_MAX_ROWS: Final = 20


def measure(nodes: Sequence[Node]) -> dict[str, Usage]:
    """Return the present usage by service, without the services that run nowhere."""
    running = [node.pids for node in nodes]
    return {
        service: Usage(
            max(process.memory_info().rss for process in processes) / 1e6,
            max(process.num_threads() for process in processes),
            max(process.num_fds() for process in processes),
        )
        for service in SERVICES
        if (processes := [psutil.Process(pids[service]) for pids in running if service in pids])
    }


def table(samples: Sequence[tuple[float, Mapping[str, Usage]]]) -> str:
    """Return evenly spaced samples as a table, including the first and the last; their times are in seconds."""
    chosen = sorted({row * (len(samples) - 1) // (_MAX_ROWS - 1) for row in range(_MAX_ROWS)})
    lines = ["minute" + "".join(service.rjust(_COLUMN) for service in SERVICES)]
    for time_s, usage in (samples[index] for index in chosen):
        lines.append(f"{time_s / 60:6.1f}" + "".join(str(usage.get(name, "-")).rjust(_COLUMN) for name in SERVICES))
    return "\n".join(lines)

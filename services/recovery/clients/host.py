"""Checks what recovery needs from the host of its node: free space, the files of its settings, and hook receivers."""

import os
import shutil
import socket
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from primacy.analysis.v1.analysis_pb2 import Condition

from services.recovery.core.model.hooks import CallService, Hooks, RunProgram
from services.recovery.health import group
from services.recovery.settings import RecoverySettings
from services.shared.runtime.clock import monotonic_s
from services.shared.runtime.web_route import WebRoute

_MIN_FREE_BYTES, _AMPLE_FREE_BYTES = 128 << 20, 1 << 30
"""Between these, 5 % of the disk must be free. After a full disk, consensus needs 64 MiB to continue."""
_CONNECT_S: Final = 2.0
_RECEIVER_INTERVAL_S: Final = 60.0


class HostChecks:
    """Returns the problems of this host when it is called. Blocks."""

    def __init__(self, settings: RecoverySettings, hooks: Callable[[], Hooks], store_dirs: Sequence[Path] = ()) -> None:
        """Create the checks; `store_dirs` have the stores of the other services, which may be on other disks."""
        self._store_dirs = store_dirs
        self._settings = settings
        self._hooks = hooks
        self._receivers_due_s = 0.0

    def __call__(self) -> list[Condition]:
        node = self._settings.node
        problems = [*_disk_problems(node, self._settings.data_dir, self._store_dirs), *_file_problems(self._settings)]
        if monotonic_s() >= self._receivers_due_s:
            unreachable = list(_receiver_problems(node, self._hooks()))
            self._receivers_due_s = 0.0 if unreachable else monotonic_s() + _RECEIVER_INTERVAL_S
            problems += unreachable
        return problems


def _disk_problems(node: str, data_dir: Path, store_dirs: Sequence[Path]) -> Iterator[Condition]:
    """Yield at most one problem for each file system. Recovery itself writes only to `data_dir`."""
    devices = set[int]()
    for directory in (data_dir, *store_dirs):
        try:
            device, usage = directory.stat().st_dev, shutil.disk_usage(directory)
        except OSError:  # With its stores in MySQL, a node creates the directory only for its first export.
            continue
        if device in devices:
            continue
        devices.add(device)
        if directory == data_dir and not os.access(directory, os.W_OK):
            yield group.report_disk_read_only(node, str(directory))
        elif usage.free < max(_MIN_FREE_BYTES, min(usage.total // 20, _AMPLE_FREE_BYTES)):
            yield group.report_disk_nearly_full(node, str(directory), usage.free)


def _file_problems(settings: RecoverySettings) -> Iterator[Condition]:
    """Yield the files that cannot be read. A running service keeps their last contents, so nothing else shows that."""
    for file in sorted({value for name, value in settings if name.endswith("_file") and isinstance(value, Path)}):
        if not os.access(file, os.R_OK):
            yield group.report_unreadable_file(settings.node, str(file))


def _receiver_problems(node: str, hooks: Hooks) -> Iterator[Condition]:
    """Yield the hooks whose receiver, or the proxy before it, accepts no TCP connection. Nothing is sent."""
    for hook in hooks.hooks:
        if isinstance(action := hook.action, RunProgram):
            continue
        route = None
        try:
            if isinstance(action, CallService):
                route = WebRoute(urlsplit(f"http://{action.endpoint}"))
            else:
                route = WebRoute.to(action.url)
            socket.create_connection(route.first_hop, _CONNECT_S).close()
        except (OSError, ValueError) as error:
            problem = f"{route}: {error}" if route and route.proxy else str(error)
            yield group.report_unreachable_hook(node, hook.subject, problem)

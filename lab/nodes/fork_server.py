"""Forks processes that run a module of the product, for `lab/nodes/forked.py`.

A request is a JSON object with four open files: standard input, output and error, and a pipe. The process id is written
to the pipe, and later the exit code, 4 bytes each.
"""

import ctypes
import gc
import importlib
import json
import os
import runpy
import selectors
import signal
import socket
import sys
from pathlib import Path
from typing import Any, Final

from lab.host_files import use_host_files
from services.ctl.configuration import KINDS
from services.shared.runtime.config.configuration import internal_names, service_of
from services.shared.runtime.config.nodes import Service

_MODULES: Final = (
    *(f"services.{service.label}.__main__" for service in Service),
    "services.agent.__main__",
    "services.ctl.app",
)
_LATE: Final = ("encodings.idna", "sqlalchemy.dialects.sqlite")
"""What services import when they open their stores."""
_MAX_REQUEST: Final = 1 << 18
_PR_SET_PDEATHSIG: Final = 1
_PR_SET_KEEPCAPS: Final = 8
_PR_SET_NAME: Final = 15
_SYS_PIDFD_OPEN: Final = 434
_PR_CAP_AMBIENT: Final = 47
_PR_CAP_AMBIENT_RAISE: Final = 2
_CAPABILITY_VERSION_3: Final = 0x20080522
_CAP_DAC_READ_SEARCH: Final = 2


def main() -> None:
    """Serve the requests of a socket until its other end is closed.

    Arguments are the number of the socket, and the one module to import if not all are needed.
    """
    number, *only = sys.argv[1:]
    for module in (*(only or _MODULES), *_LATE):
        importlib.import_module(module)
    if not only:
        importlib.import_module("services.ctl.app").load_commands()
    gc.freeze()  # Else each process would examine, and so copy, all that was imported.
    requests = socket.socket(fileno=int(number))
    selector = selectors.DefaultSelector()
    selector.register(requests, selectors.EVENT_READ)
    while True:
        for ready, _ in selector.select():
            if ready.fileobj is not requests:
                pid, report = ready.data
                selector.unregister(ready.fileobj)
                os.close(ready.fd)
                _tell(report, os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
                os.close(report)
                continue
            text, files, _, _ = socket.recv_fds(requests, _MAX_REQUEST, 4)
            if not text:
                return  # Processes that still run end with this one.
            pid = os.fork()
            if pid == 0:
                selector.close()
                requests.detach()
                _become(json.loads(text), files)
                return
            *streams, report = files
            for stream in streams:
                os.close(stream)
            _tell(report, pid)
            selector.register(_pidfd_open(pid), selectors.EVENT_READ, (pid, report))


def _pidfd_open(pid: int) -> int:
    # Portable builds of Python, such as conda-forge's, lack `os.pidfd_open`: they are compiled for old kernels.
    descriptor: int = ctypes.CDLL(None, use_errno=True).syscall(_SYS_PIDFD_OPEN, pid, 0)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), "pidfd_open failed")
    return descriptor


def _tell(report: int, number: int) -> None:
    os.write(report, number.to_bytes(4, signed=True))


def _change_user(libc: ctypes.CDLL, user: int) -> None:
    """Drop every privilege of root except reading files: the interpreter or the repository may be in root's home."""
    libc.prctl(_PR_SET_KEEPCAPS, 1)
    os.setgroups([])
    os.setgid(user)
    os.setuid(user)
    mask = 1 << _CAP_DAC_READ_SEARCH
    if libc.capset((ctypes.c_uint32 * 2)(_CAPABILITY_VERSION_3), (ctypes.c_uint32 * 6)(mask, mask, mask)) != 0:
        raise OSError("cannot drop capabilities")
    libc.prctl(_PR_CAP_AMBIENT, *map(ctypes.c_ulong, (_PR_CAP_AMBIENT_RAISE, _CAP_DAC_READ_SEARCH, 0, 0)))


def _take_internal(module: str) -> dict[str, object]:
    """Remove the variables that name `Internal` fields of a service, which would refuse them; return their values."""
    variables = {
        name: f"PRIMACY_{service_of(kind)}_{name}".upper()
        for kind in KINDS
        if module == f"services.{service_of(kind)}"
        for name in internal_names(kind)
    }
    texts = {name: os.environ.pop(variable) for name, variable in variables.items() if variable in os.environ}
    return {name: json.loads(text) if text.startswith("[") else text for name, text in texts.items()}


def _become(request: dict[str, Any], files: list[int]) -> None:
    """Run the module of a request as `python -m` does; its exit code is that of this process."""
    libc = ctypes.CDLL(None)
    if request["namespace"] and libc.setns(os.open(request["namespace"], os.O_RDONLY), 0) != 0:
        raise OSError(f"cannot enter {request['namespace']}")
    if request["host_files"]:
        use_host_files(Path(request["host_files"]))
    if request["user"] is not None:
        _change_user(libc, request["user"])
    libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)  # A change of the user clears it.
    module = str(request["module"])
    libc.prctl(_PR_SET_NAME, module.rpartition(".")[2].encode())  # All have the command line of this server.
    os.setsid()  # An interrupt from the keyboard is for the tests, which then clean up.
    for number, stream in enumerate(files[:3]):
        os.dup2(stream, number)
    os.closerange(3, os.sysconf("SC_OPEN_MAX"))
    os.chdir(request["directory"])
    os.environ.clear()
    os.environ.update(request["environment"])
    sys.argv = [module, *request["arguments"]]
    if internal := _take_internal(module):
        sys.exit(importlib.import_module(f"{module}.__main__").main(internal))
    sys.modules.pop(f"{module}.__main__", None)  # It is executed again; its imports are kept.
    try:
        runpy.run_module(module, run_name="__main__", alter_sys=True)
    except SystemExit as end:
        if module != "services.ctl" or not isinstance(end.code, int):
            raise
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(end.code)  # Freeing the modules would copy the pages that a fork shares with its server.


if __name__ == "__main__":
    main()

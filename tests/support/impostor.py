"""A process that looks like a server: it has several threads and the index of a binary log, and waits for a port."""

import contextlib
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

_PROGRAM: Final = """
import os, socket, sys, threading, time
port, uid = map(int, sys.argv[1:])
index = open("binlog.index")
os.setuid(uid)
threading.Thread(target=time.sleep, args=(3600,)).start()
listener = socket.socket()
listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
while True:
    try:
        listener.bind(("127.0.0.1", port))
        break
    except OSError:
        time.sleep(0.005)
listener.listen()
time.sleep(3600)
"""


@contextlib.contextmanager
def impostor(directory: Path, port: int, uid: int | None = None) -> Iterator[subprocess.Popen[bytes]]:
    """Run it in a directory with a `binlog.index`, as a user; it is killed at the end."""
    command = [sys.executable, "-c", _PROGRAM, str(port), str(os.getuid() if uid is None else uid)]
    with subprocess.Popen(command, cwd=directory) as process:
        try:
            yield process
        finally:
            process.kill()

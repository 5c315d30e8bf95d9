"""A command for `primacy roll` that works on servers of the lab."""

import asyncio
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path

from lab import Fleet, LabInstance

_CLIENT = """
import socket, sys
with socket.create_connection(("127.0.0.1", {port})) as test:
    test.sendall(sys.argv[1].encode() + b"\\n")
    sys.exit(test.recv(1) != b"0")
"""


@asynccontextmanager
async def command_for(
    fleet: Fleet, directory: Path, work: Callable[[LabInstance], Awaitable[None]]
) -> AsyncIterator[str]:
    """Yield a command for `roll` that has this process work on a server, because the servers are its children."""

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            port = int(await reader.readline())
            await work(next(server for server in fleet if server.port == port))
            writer.write(b"0")
        finally:
            writer.close()

    async with await asyncio.start_server(serve, "127.0.0.1") as listener:
        script = directory / "work.py"
        script.write_text(_CLIENT.format(port=listener.sockets[0].getsockname()[1]))
        yield f"{sys.executable} {script} {{{{port}}}}"

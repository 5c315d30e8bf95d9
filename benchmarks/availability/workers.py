"""Clients that connect for each write, as the workers of a web server do. They fill a server when commits wait."""

import asyncio
import contextlib
import threading
from collections.abc import AsyncIterator
from typing import Final

from lab.sites import SQL_ERRORS, Server
from lab.sites.server import connect

_WORKER_COUNT: Final = 30
_FREE_CONNECTIONS: Final = 20
_PAUSE_S: Final = 1.5
_ANSWER_TIMEOUT_S: Final = 60
_TOO_MANY_CONNECTIONS: Final = 1040


@contextlib.asynccontextmanager
async def near_connection_limit(server: Server) -> AsyncIterator[None]:
    """Leave a server fewer connections than it has workers. They write as root, so they also take the reserved one."""
    await server.sql("CREATE TABLE IF NOT EXISTS app.requests (id INT AUTO_INCREMENT PRIMARY KEY)")
    usual_limit = await server.variable("max_connections")
    (connected,) = await server.sql("SHOW GLOBAL STATUS LIKE 'Threads_connected'")
    await server.sql(f"SET GLOBAL max_connections = {int(connected['Value']) + _FREE_CONNECTIONS}")
    ending = threading.Event()
    workers = [
        threading.Thread(target=_work, args=(server, number / _WORKER_COUNT * _PAUSE_S, ending), daemon=True)
        for number in range(_WORKER_COUNT)
    ]
    for worker in workers:
        worker.start()
    try:
        yield
    finally:
        ending.set()
    for worker in workers:
        await asyncio.to_thread(worker.join)
    await server.sql(f"SET GLOBAL max_connections = {usual_limit}")


def _work(server: Server, delay_s: float, ending: threading.Event) -> None:
    """Write until the end, or until the server fails: root could also write to it after it was replaced."""
    while not ending.wait(delay_s):
        delay_s = _PAUSE_S
        try:
            with connect(server.host, server.host.address, server.root, _ANSWER_TIMEOUT_S) as connection:
                connection.query("INSERT INTO app.requests VALUES ()")
        except SQL_ERRORS as error:
            if error.args[0] != _TOO_MANY_CONNECTIONS:
                ending.set()

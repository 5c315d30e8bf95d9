"""The Python applications of the contract; `clients/go/internal/contract` is the same in Go.

Its arguments are `python`, `asyncio` or `django`, and the settings as JSON. Each line of input has a command, as `id`
and `name`. Commands run concurrently, and each prints one line with its `id`:

- `write` inserts the row `id` in a transaction, and returns `port`, or `error` and whether the transaction `was_open`.
- `select` returns the `port` of a connection to the primary, or `error`.
- `read` does the same for a connection to the replicas, with the setting `max_lag_s`.
- `primary` returns `endpoint`, `epoch` and `age_s`, if a node has reported them.
"""

import asyncio
import contextlib
import json
import logging
import os
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

from primacy.client import NoPrimary, PrimaryFollower, Tls
from primacy.client.asyncio import follow
from primacy.client.logins import parse_endpoint
lazy import django
lazy import pymysql
lazy import sqlalchemy
lazy from django import conf, db
lazy from django.db import transaction
lazy from primacy.client.sqlalchemy import follow_primary, follow_replicas
lazy from sqlalchemy.ext.asyncio import create_async_engine

INSERT, PORT = "INSERT INTO writes (id) VALUES (%s)", "SELECT @@port"
THREADS = 16


def options_of(settings):
    """Return the arguments of the follower and of the connector."""
    tls = Tls(settings["ca_file"]) if settings["ca_file"] else None
    addresses = {server: parse_endpoint(address) for server, address in settings["addresses"].items()}
    return (
        {"cluster": settings["cluster"], "nodes": settings["nodes"], "tls": tls, "token": settings["token"]},
        {"fallback": settings["fallback"], "wait_s": settings["wait_s"], "addresses": addresses},
    )


def create_engines(create, driver, follower, settings):
    url = sqlalchemy.URL.create(f"mysql+{driver}", settings["user"], settings["password"], database="app")
    writers, readers, (_, options) = create(url), create(url), options_of(settings)
    follow_primary(writers, follower, **options)
    if settings["max_lag_s"]:
        follow_replicas(readers, follower, max_lag_s=settings["max_lag_s"], **options)
    return {"write": writers, "select": writers, "read": readers}


def use_connection(connection, name, row, reply):
    with connection.begin():
        if name == "write":
            reply["was_open"] = True
            connection.exec_driver_sql(INSERT, (row,))
        port = connection.exec_driver_sql(PORT).scalar()
    reply["port"] = port


@contextlib.asynccontextmanager
async def with_threads(settings):
    def run(name, row, reply):
        with engines[name].connect() as connection:
            use_connection(connection, name, row, reply)

    with PrimaryFollower(**options_of(settings)[0]) as follower:
        engines = create_engines(sqlalchemy.create_engine, "pymysql", follower, settings)
        yield follower, lambda *command: asyncio.to_thread(run, *command), sqlalchemy.exc.OperationalError


@contextlib.asynccontextmanager
async def with_asyncio(settings):
    async def run(name, row, reply):
        async with engines[name].connect() as connection:
            await connection.run_sync(use_connection, name, row, reply)

    async with follow(**options_of(settings)[0]) as follower:
        engines = create_engines(create_async_engine, "aiomysql", follower, settings)
        yield follower, run, sqlalchemy.exc.OperationalError
        for engine in engines.values():
            await engine.dispose()


@contextlib.asynccontextmanager
async def with_django(settings):
    def describe_database(**others):
        options = {name: value for part in (*options_of(settings), others) for name, value in part.items()}
        account = {"NAME": "app", "USER": settings["user"], "PASSWORD": settings["password"]}
        return {"ENGINE": "primacy.client.django", **account, "CONN_MAX_AGE": None, "OPTIONS": {"primacy": options}}

    def run(name, row, reply):
        db.close_old_connections()  # As at the start of a request.
        if name == "write":
            with transaction.atomic(), db.connection.cursor() as cursor:
                reply["was_open"] = True
                cursor.execute(INSERT, (row,))
                cursor.execute(PORT)
                (port,) = cursor.fetchone()
        else:
            with db.connections["replicas" if name == "read" else "default"].cursor() as cursor:
                cursor.execute(PORT)
                (port,) = cursor.fetchone()
        reply["port"] = port

    pymysql.install_as_MySQLdb()
    databases = {"default": describe_database(), "replicas": describe_database(max_lag_s=settings["max_lag_s"])}
    conf.settings.configure(DATABASES=databases)
    django.setup()
    with db.connection.follower as follower:
        yield follower, lambda *command: asyncio.to_thread(run, *command), db.OperationalError


def describe_primary(follower):
    try:
        primary = follower.primary(0)
    except NoPrimary:
        return {}
    return {"endpoint": primary.endpoint, "epoch": primary.epoch, "age_s": follower.staleness_s}


def describe_error(error):
    """Return a message with the error of the socket, which aiomysql keeps only as the cause of its own."""
    cause = getattr(error, "orig", error).__cause__
    return f"{error} {os.strerror(cause.errno)}" if isinstance(cause, ConnectionError) and cause.errno else str(error)


async def main(library, settings):
    async def execute(command):
        reply = {"id": command["id"], "was_open": False}
        try:
            if command["name"] == "primary":
                reply |= describe_primary(follower)
            else:
                await run(command["name"], command["id"], reply)
        except (expected_error, NoPrimary) as error:
            reply["error"] = describe_error(error)
        except Exception:
            logging.exception("the application has crashed")
            os._exit(1)
        print(json.dumps(reply), flush=True)

    def crash(failure):
        threading.__excepthook__(failure)
        os._exit(1)

    logging.basicConfig(level=logging.INFO)
    threading.excepthook = crash
    loop, commands, tasks = asyncio.get_running_loop(), asyncio.StreamReader(), []
    loop.set_default_executor(ThreadPoolExecutor(THREADS))
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(commands), sys.stdin)
    start = {"python": with_threads, "asyncio": with_asyncio, "django": with_django}[library]
    async with start(settings) as (follower, run, expected_error):
        async for line in commands:
            tasks.append(asyncio.create_task(execute(json.loads(line))))
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
    os._exit(0)  # Threads may still wait for a server.


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], json.loads(sys.argv[2])))

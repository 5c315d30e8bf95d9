"""The Python application of the contract; `clients/go/internal/contract` is the same in Go.

Its argument has the settings as JSON. Each line of input has a command, as `id` and `name`. Commands run concurrently,
and each prints one line with its `id`:

- `write` inserts the row `id` in a transaction, and returns `port`, or `error` and whether the transaction `was_open`.
- `select` returns the `port` of a connection to the primary, or `error`.
- `read` does the same for a connection to the replicas, with the setting `max_lag_s`.
- `primary` returns `endpoint`, `epoch` and `age_s`, if a node has reported them.
"""

from __future__ import annotations

import json
import logging
import os
import sys
import threading

from primacy.client import NoPrimary, PrimaryFollower, Tls
from primacy.client.logins import parse_endpoint
from primacy.client.sqlalchemy import follow_primary, follow_replicas
from sqlalchemy import URL, create_engine, text
from sqlalchemy.exc import OperationalError


def write(engine, row):
    was_open = False
    try:
        with engine.begin() as connection:
            was_open = True
            connection.execute(text("INSERT INTO writes (id) VALUES (:row)"), {"row": row})
            return {"port": connection.scalar(text("SELECT @@port"))}
    except (OperationalError, NoPrimary) as error:
        return {"error": str(error), "was_open": was_open}


def select_port(engine):
    try:
        with engine.connect() as connection:
            return {"port": connection.scalar(text("SELECT @@port"))}
    except (OperationalError, NoPrimary) as error:
        return {"error": str(error)}


def describe_primary(follower):
    try:
        primary = follower.primary(0)
    except NoPrimary:
        return {}
    return {"endpoint": primary.endpoint, "epoch": primary.epoch, "age_s": follower.staleness_s}


def crash(failure):
    threading.__excepthook__(failure)
    os._exit(1)


def main(settings):
    logging.basicConfig(level=logging.INFO)
    threading.excepthook = crash
    url = URL.create("mysql+pymysql", settings["user"], settings["password"], database="app")
    addresses = {server: parse_endpoint(address) for server, address in settings["addresses"].items()}
    printing = threading.Lock()
    tls = Tls(settings["ca_file"]) if settings["ca_file"] else None
    with PrimaryFollower(settings["cluster"], settings["nodes"], tls=tls, token=settings["token"]) as follower:
        engine, readers = create_engine(url), create_engine(url)
        options = {"fallback": settings["fallback"], "wait_s": settings["wait_s"], "addresses": addresses}
        follow_primary(engine, follower, **options)
        if settings["max_lag_s"]:
            follow_replicas(readers, follower, max_lag_s=settings["max_lag_s"], **options)
        commands = {
            "write": lambda row: write(engine, row),
            "select": lambda _: select_port(engine),
            "read": lambda _: select_port(readers),
            "primary": lambda _: describe_primary(follower),
        }

        def run(command):
            result = commands[command["name"]](command["id"])
            with printing:
                print(json.dumps({**result, "id": command["id"]}), flush=True)

        for line in sys.stdin:
            threading.Thread(target=run, args=(json.loads(line),), daemon=True).start()


if __name__ == "__main__":
    main(json.loads(sys.argv[1]))

"""Scripted MySQL servers as a state machine: which there are, whom they follow, and what each answers to a statement.

A server answers each reading statement as a real one of its role does, with names and positions of its own. Statements
that change replication or `read_only` take effect, so that a recovery finds what it expects; all others succeed.
"""

import os
import re
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import zip_longest
from random import Random
from typing import Final
from uuid import NAMESPACE_DNS, uuid5

from benchmarks.recorded import Cells, Recorder, Result, framed, status
from services.discovery.core.probes.statements import SELECT_DUMP_UUIDS

PORT: Final = int(os.environ.get("SCRIPTED_PORT") or 13306)
"""The port of every scripted server. Two fleets on one machine need different ones."""
CENTERS: Final = 4
"""Data centres. Each cluster has servers in all of them, as far as it has so many."""
CENTER_PATTERN: Final = r"^127\.(?P<data_center>1\d)\."
"""Takes the data centre out of the address of a server."""
_SIZES: Final = (3, 3, 5, 5, 8, 12, 20, 40)
_MARK: Final = "9999999999"
"""Stands for the number of the newest transaction in an answer that is kept. It always has ten digits."""
_FIRST: Final = 1_000_000_000
_TRANSACTIONS_PER_S: Final = 50

Tree = tuple[int, int]
"""The size of a cluster, and the most replicas of one server: 1 makes a chain."""

_SOURCE_HOST: Final = re.compile(r"SOURCE_HOST\s*=\s*'([^']*)'", re.IGNORECASE)
_READ_ONLY: Final = re.compile(r"SET GLOBAL (?:super_)?read_only\s*=\s*(\w+)", re.IGNORECASE)


def cluster_sizes(instances: int) -> list[int]:
    """Return how many servers each cluster has: 3 to 40, the same in each run."""
    random = Random(1)
    sizes: list[int] = []
    while (left := instances - sum(sizes)) >= min(_SIZES):
        sizes.append(min(random.choice(_SIZES), left))
    return sizes


def layout(instances: int, cluster_size: int = 0, trees: Sequence[Tree] = ()) -> list[list[str]]:
    """Return the addresses of the servers of each cluster, its primary first; without a size, the sizes vary.

    The clusters of `trees` come first, and count towards `instances`.
    """
    instances -= sum(size for size, _ in trees)
    clusters, number = [], 0
    sizes = [cluster_size] * (instances // cluster_size) if cluster_size else cluster_sizes(instances)
    for cluster, size in enumerate((*(size for size, _ in trees), *sizes)):
        addresses = []
        for member in range(size):
            center = (cluster + member) % CENTERS
            addresses.append(f"127.{10 + center}.{number // 250}.{1 + number % 250}")
            number += 1
        clusters.append(addresses)
    return clusters


@dataclass(slots=True, eq=False)
class ScriptedServer:
    """One server.

    Attributes:
        address: Where it responds.
        number: Its server id.
        source_host: Whom its channel names; empty: it has none.
        source: The same, if that server exists.
        past: Transactions that it has and that do not move.
        vanished_at: Monotonic time; None: it responds.
        kept: The last answer that may be sent again, with the statements.
    """

    address: str
    number: int
    uuid: str
    source_host: str = ""
    source: ScriptedServer | None = None
    past: tuple[str, ...] = ()
    receives: bool = True
    applies: bool = True
    read_only: bool = True
    vanished_at: float | None = None
    replicas: set[ScriptedServer] = field(default_factory=set)
    kept: tuple[bytes, bytes] = (b"", b"")

    @property
    def follows(self) -> bool:
        """Whether new transactions of a source arrive."""
        return self.source is not None and self.receives and self.source.vanished_at is None

    def executed(self) -> tuple[str, ...]:
        """Return its transactions, sorted, with the mark where they move."""
        if self.follows and self.source is not None:
            return self.source.executed()
        if self.source_host or self.read_only:
            return self.past
        others = (each for each in self.past if not each.startswith(self.uuid))
        return tuple(sorted((*others, f"{self.uuid}:1-{_MARK}")))


class WireFleet:
    """All servers of a fleet, and their answers."""

    def __init__(self, instances: int, replica: Recorder, cluster_size: int = 0, trees: Sequence[Tree] = ()) -> None:
        """Make clusters whose primaries take writes.

        Args:
            instances: About how many servers.
            replica: A real replica, asked once for each statement.
            cluster_size: As for `layout`.
            trees: As for `layout`.
        """
        self._replica = replica
        self._began = time.monotonic()
        self.version = replica.version
        self.servers: dict[str, ScriptedServer] = {}
        for addresses, tree in zip_longest(layout(instances, cluster_size, trees), trees):
            self._add(addresses, tree[1] if tree else len(addresses))

    def _add(self, addresses: Sequence[str], width: int) -> None:
        numbers = range(len(self.servers) + 1, len(self.servers) + 1 + len(addresses))
        members = [
            ScriptedServer(address, number, str(uuid5(NAMESPACE_DNS, address)))
            for address, number in zip(addresses, numbers, strict=True)
        ]
        primary = members[0]
        primary.read_only = False
        # Those of earlier primaries: replicas have been promoted before.
        primary.past = tuple(f"{uuid5(NAMESPACE_DNS, f'{primary.uuid}/{each}')}:1-5000000" for each in range(2))
        for position, replica in enumerate(members[1:]):
            source = members[position // width]
            self._follow(replica, source.address, {source.address: source})
        self.servers.update((each.address, each) for each in members)

    def vanish(self, center: int) -> int:
        """Let all servers of a data centre stand still; return how many there are."""
        gone = [each for each in self.servers.values() if each.address.startswith(f"127.{10 + center}.")]
        for server in gone:
            for replica in server.replicas:
                self._stand_still(replica)
        for server in gone:
            server.vanished_at = time.monotonic()
        return len(gone)

    def answer(self, server: ScriptedServer, text: bytes) -> bytes:
        """Return what a server sends for the statements of one round trip."""
        if server.kept[0] != text:
            statements = [each.strip() for each in text.decode().split(";") if each.strip()]
            payloads: list[bytes] = []
            for slot, statement in enumerate(statements, 1):
                payloads += self._answer(server, statement, more=slot < len(statements))
                if payloads[-1][:1] == b"\xff":
                    break
            sent = framed(payloads, 1)
            is_silent = server.source is not None and server.source.vanished_at is not None
            if is_silent or not text.startswith(b"SELECT @@GLOBAL"):
                return sent.replace(_MARK.encode(), self._newest())
            server.kept = (text, sent)
        return server.kept[1].replace(_MARK.encode(), self._newest())

    def _newest(self) -> bytes:
        return b"%d" % (_FIRST + int((time.monotonic() - self._began) * _TRANSACTIONS_PER_S))

    def _answer(self, server: ScriptedServer, statement: str, *, more: bool) -> list[bytes]:
        if not statement.upper().startswith(("SELECT", "SHOW")):
            self._change(server, statement)
            return [b"\0\0\0" + status(more=more) + b"\0\0"]
        # Each wait names other transactions: all are answered like one for none.
        result = self._replica.result(re.sub(r"'[^']*'", "''", statement) if "WAIT_FOR" in statement else statement)
        if not isinstance(result, Result):
            number, problem = result
            return [b"\xff" + number.to_bytes(2, "little") + b"#HY000" + problem.encode()]
        return result.packets(list(self._rows(server, statement, result)), more=more)

    def _rows(self, server: ScriptedServer, statement: str, result: Result) -> Iterator[Cells]:
        if statement == SELECT_DUMP_UUIDS:
            yield from ((replica.uuid.encode(), b"0") for replica in server.replicas if replica.follows)
            yield (b"read", b"0")
            return
        if any(each in statement for each in ("processlist", "session_connect_attrs")):
            return
        if not server.source_host and any(each in statement for each in ("REPLICA STATUS", "schema.replication_")):
            return
        if statement == "SHOW REPLICAS":
            for replica in server.replicas:
                if replica.follows:
                    facts = (replica.number, replica.address, PORT, server.number, replica.uuid)
                    yield tuple(str(fact).encode() for fact in facts)
            return
        changed = self._facts(server)
        for row in result.rows:
            if result.names == ("Variable_name", "Value"):
                name = (row[0] or b"").decode()
                yield row[0], changed[name].encode() if name in changed else row[1]
            else:
                values = zip(result.names, row, strict=True)
                yield tuple(changed[name].encode() if name in changed else value for name, value in values)

    def _facts(self, server: ScriptedServer) -> Mapping[str, str]:
        """Return what tells a server from the one that was recorded, by the names of columns and variables."""
        executed = ",\n".join(server.executed())
        facts = {
            "server_uuid": server.uuid,
            "server_id": str(server.number),
            "hostname": f"db{server.number}",
            "report_host": server.address,
            "report_port": str(PORT),
            "port": str(PORT),
            "executed": executed,
            "purged": "",
            "Uptime": "86400",  # The recorded one would look like a restart at each full probe.
            "Executed_Gtid_Set": executed,
            "read_only": str(int(server.read_only)),
            "super_read_only": str(int(server.read_only)),
            "done": "0",
        }
        if not server.source_host:
            return facts | {"Position": _MARK}
        source = server.source
        silent_s = 0.1 if source is None or source.vanished_at is None else time.monotonic() - source.vanished_at
        newest = _MARK if server.follows else str(_FIRST)
        return facts | {
            "Source_Host": server.source_host,
            "Source_Port": str(PORT),
            "Source_UUID": source.uuid if source is not None else "",
            "Source_Server_Id": str(source.number if source is not None else 0),
            "Replica_IO_Running": "Yes" if server.receives else "No",
            "Replica_SQL_Running": "Yes" if server.applies else "No",
            "Retrieved_Gtid_Set": _received(server),
            "Read_Source_Log_Pos": newest,
            "Exec_Source_Log_Pos": newest,
            "age_us": str(int(silent_s * 1e6)),
            "host": server.source_host,
        }

    def _change(self, server: ScriptedServer, statement: str) -> None:
        words = statement.upper()
        if words.startswith("STOP REPLICA"):
            self._run(server, statement, runs=False)
        elif words.startswith("START REPLICA"):
            self._run(server, statement, runs=True)
        elif words.startswith("RESET REPLICA ALL"):
            self._follow(server, "", {})
        elif words.startswith("CHANGE REPLICATION SOURCE") and (named := _SOURCE_HOST.search(statement)):
            self._follow(server, named[1], self.servers)
        elif found := _READ_ONLY.search(statement):
            self._stand_still(server)
            server.read_only = found[1].upper() in ("ON", "1")
        for each in (server, *server.replicas):
            each.kept = (b"", b"")

    def _run(self, server: ScriptedServer, statement: str, *, runs: bool) -> None:
        if not runs:
            self._stand_still(server)
        if "SQL_THREAD" not in statement:
            server.receives = runs
        if "IO_THREAD" not in statement:
            server.applies = runs

    def _follow(self, server: ScriptedServer, source: str, known: Mapping[str, ScriptedServer]) -> None:
        self._stand_still(server)
        if server.source is not None:
            server.source.replicas.discard(server)
        server.source_host, server.source = source, known.get(source)
        if server.source is not None:
            server.source.replicas.add(server)

    def _stand_still(self, server: ScriptedServer) -> None:
        """Keep what a server has by now: no source adds to it from here on."""
        newest = self._newest().decode()
        server.past = tuple(each.replace(_MARK, newest) for each in server.executed())
        server.kept = (b"", b"")


def _received(server: ScriptedServer) -> str:
    source = server.source
    if source is None:
        return ""
    return next((each for each in server.executed() if each.startswith(source.uuid)), "")

"""Histories: what is done to three servers, in terms that the model and real servers share."""

import enum
import random
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import timedelta
from typing import Final

from services.recovery.core.model import operations as op
from services.shared.mysql.change_source import ChannelConfig
from services.shared.topology.channel import ChannelSettings
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import Flavor
from tests.simulation.model.server import PORT

NAMES: Final = ("a", "b", "c")
"""At first, and after each start, the first is writable and the others are read-only. None has a channel at first."""
HOUR: Final = timedelta(hours=1)
"""Longer than any history. The model's clock runs faster than the real one, so no timer may end between two actions."""
HEARTBEAT: Final = timedelta(milliseconds=100)
"""A real source notices that a replica is gone when it sends the second heartbeat."""
RETRY: Final = timedelta(seconds=1)


@dataclass(frozen=True, slots=True)
class Send:
    """An operation of recovery, in a session of its own; one session takes and releases the read lock."""

    server: str
    operation: op.Operation


@dataclass(frozen=True, slots=True)
class Write:
    """A client connects and inserts a row; a `large` one takes a replica longer to receive than the history lasts."""

    server: str
    row: int
    privileged: bool = False
    large: bool = False


class Event(enum.Enum):
    """What else happens to a server."""

    KILL = enum.auto()
    SHUT_DOWN = enum.auto()
    START = enum.auto()
    PURGE = enum.auto()
    KILL_APPLIER = enum.auto()
    KILL_APPLICATIONS = enum.auto()
    KILL_PENDING_OPERATIONS = enum.auto()


@dataclass(frozen=True, slots=True)
class Cause:
    """An event at a server."""

    server: str
    event: Event


Action = Send | Write | Cause


@dataclass(frozen=True, slots=True)
class History:
    """Actions in order. Each begins when the one before has settled, which may leave statements waiting.

    Attributes:
        filtered: The servers with `replicate_ignore_db = reports`.
        other_domain: The MariaDB servers with `gtid_domain_id = 1`.
        also: The `OPTIONAL` fields that are compared, such as `a.commit_wait`.
    """

    actions: tuple[Action, ...]
    filtered: tuple[str, ...] = ()
    other_domain: tuple[str, ...] = ()
    also: tuple[str, ...] = ()


def send(server: str, *operations: op.Operation) -> tuple[Action, ...]:
    return tuple(Send(server, operation) for operation in operations)


def restart(server: str, end: Event = Event.KILL) -> tuple[Action, ...]:
    return Cause(server, end), Cause(server, Event.START)


def change_source(
    source: str, *, using_gtid: str = "slave_pos", retry_count: int | None = 1_000_000
) -> op.ChangeSource:
    """Return the operation that sets a source; real servers get their endpoints and their account in its place."""
    settings = ChannelSettings(connect_retry=RETRY, retry_count=retry_count)
    key = InstanceKey(source, PORT)
    return op.ChangeSource(ChannelConfig(key, heartbeat_period=HEARTBEAT, using_gtid=using_gtid, settings=settings))


def attach(replica: str, source: str, *, using_gtid: str = "slave_pos") -> tuple[Action, ...]:
    """Return the actions that make a server without running threads replicate."""
    return send(replica, change_source(source, using_gtid=using_gtid), op.StartReplica())


def repoint(replica: str, source: str, *, using_gtid: str = "slave_pos") -> tuple[Action, ...]:
    return Send(replica, op.StopReplica()), *attach(replica, source, using_gtid=using_gtid)


def promote(server: str) -> tuple[Action, ...]:
    return send(server, op.StopReplica(), op.ResetReplica(), op.SetReadOnly(False))


def random_history(seed: int, flavor: Flavor, move_count: int = 16) -> History:
    """Return a history of asynchronous replication. It does not depend on the model, which may change."""
    chance = random.Random(seed)
    rows = iter(range(1, 1000))
    actions = [*attach("b", "a"), *attach("c", "a"), Write("a", next(rows))]
    restart_move = chance.randrange(move_count)  # Only one: it takes as long as fifty other actions.
    for move in range(move_count):
        if move == restart_move:
            victim = chance.choice(NAMES)
            others = [name for name in NAMES if name != victim]
            end, start = restart(victim, chance.choice((Event.KILL, Event.KILL, Event.SHUT_DOWN)))
            actions += [end, *_move(chance, flavor, chance.choice(others), rows), start]
        actions += _move(chance, flavor, chance.choice(NAMES), rows)
    return History(tuple(actions), filtered=chance.choice(((), (), ("c",))))


def _move(chance: random.Random, flavor: Flavor, server: str, rows: Iterator[int]) -> tuple[Action, ...]:
    source = chance.choice([name for name in NAMES if name != server])
    threads = chance.choice((op.Threads.IO, op.Threads.SQL, op.Threads.BOTH))
    timers = op.SetChannelTimers("", HEARTBEAT / 2, RETRY, HOUR)
    is_mysql = flavor is Flavor.MYSQL
    weighted_moves: list[tuple[int, tuple[Action, ...]]] = [
        (4, (Write(server, next(rows)),)),
        (3, (Write(server, next(rows), privileged=True),)),
        (3, send(server, op.StopReplica(threads))),
        (3, send(server, op.StartReplica(threads))),
        (3, repoint(server, source, using_gtid=chance.choice(("slave_pos", "current_pos")))),
        (1, send(server, change_source(source))),
        (1, send(server, op.ResetReplica())),
        (1, promote(server)),
        (2, send(server, op.SetReadOnly(chance.random() < 0.5, chance.choice((None, False))))),
        (1, (*repoint(server, source), *send(server, op.StopReplica(threads), timers, op.StartReplica()))),
        (1, send(server, op.ReleaseCommits())),
        (1, (Cause(server, Event.PURGE),)),
        (is_mysql, send(server, op.PersistReadOnly())),
    ]
    weights, moves = zip(*weighted_moves, strict=True)
    move: tuple[Action, ...] = chance.choices(moves, weights)[0]
    return move

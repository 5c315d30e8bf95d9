"""How the transactions of a former primary or a replica differ from those of the current primary. Pure."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NoReturn

from services.shared.topology.gtid import GtidSet, MariadbGtidSet, abbreviated, find_missing
from services.shared.topology.instance import Instance
from services.shared.topology.server import Flavor

type _Origin = tuple[int, int]
"""The domain and the server ID of a MariaDB GTID."""


class _WithoutTruthValue:
    """`not surplus` would take unknown for none, so a comparison must be matched."""

    __slots__ = ()

    def __bool__(self) -> NoReturn:
        raise TypeError("a comparison of servers has no truth value: match on Same, Has and Unknown")


@dataclass(frozen=True, slots=True)
class Same(_WithoutTruthValue):
    """A server provably has nothing that the other one lacks."""


@dataclass(frozen=True, slots=True)
class Has(_WithoutTruthValue):
    """A server has at least these transactions, which the other one lacks."""

    transactions: GtidSet


@dataclass(frozen=True, slots=True)
class Unknown(_WithoutTruthValue):
    """A server may have transactions that the other one lacks."""

    why: str


Comparison = Same | Has | Unknown


def compare(server: Instance, other: Instance) -> Comparison:
    """Return what a server had when it was last read, and another one lacks.

    If it allows anonymous transactions, `Has` is a lower bound, and the result is never `Same`.
    """
    if unread := [one for one in (server, other) if not one.executed_gtids.is_known]:
        return Unknown(f"the GTIDs of {unread[0].key} could not be read")
    if server.flavor is not other.flavor:
        return Unknown(f"{server.key} and {other.key} have GTIDs of different flavors")
    if server.flavor is Flavor.MARIADB:
        return _compare_positions(server, other)
    if extra := server.executed_gtids - other.executed_gtids:
        return Has(extra)
    return Unknown(f"{server.key} may have transactions without a GTID") if server.allows_anonymous else Same()


def logged_alone(server: Instance, others: Sequence[Instance]) -> str:
    """Return what a MariaDB server wrote, or has from an earlier writer, and none of the others has; else empty.

    A position has only the newest transaction of each domain. As soon as a server has applied a newer one of its
    source, its position no longer shows what it logged before; the state of its binary log still does.
    """
    logged, other_ids = _newest_known(server), {other.server_id for other in others}
    last_writers = dict(newest_by_server(server.executed_gtid_set).keys()) if logged else {}
    alone = {
        (domain, writer): last
        for (domain, writer), last in logged.items()
        if writer == server.server_id or (writer not in other_ids and last_writers.get(domain, writer) != writer)
    }
    known: dict[_Origin, int] = {}
    for other in others:
        if not alone:
            break
        known |= {origin: max(last, known.get(origin, 0)) for origin, last in _newest_known(other).items()}
        alone = {origin: last for origin, last in alone.items() if last > known.get(origin, -1)}
    # A server that has nothing of a writer may have been made from a backup, which keeps no such state.
    return ",".join(
        f"{domain}-{writer}-{known[domain, writer] + 1}-{last}"
        for (domain, writer), last in alone.items()
        if (domain, writer) in known
    )


def applied_position(server: Instance) -> str:
    """Return the replica position of a MariaDB server, without the GTIDs that it may have merely skipped.

    Its applier counts transactions with its own server ID, but does not execute them. A server with an empty log has
    such a position from its copy.
    """
    state = server.mariadb_gtid_state
    if state is None:
        return ""
    may_have_skipped = server.channels and state.binlog_state
    gtids = state.replica_position.split(",")
    return ",".join(gtid for gtid in gtids if not (may_have_skipped and f"-{server.server_id}-" in gtid))


def why_cannot_catch_up(server: Instance, primary: Instance) -> str:
    """Return why replication from a primary cannot give a server what it lacks, so that it needs a copy; else empty."""
    if own := lost_own(server, primary):
        return f"{server.key} has lost its own {own}, and would skip them"
    lacks = primary.purged_gtids.without(server.executed_gtids).or_empty()
    return f"{primary.key} has purged {lacks}, which {server.key} lacks" if lacks else ""


def never_sent(replica: Instance, source: Instance) -> str:
    """Return the transactions that a MySQL source has in no binary log, and that its replica has gone past; else empty.

    A default dump of another server adds its GTIDs to `gtid_purged`, and its rows to no log. A connected replica shows
    no error until it connects again. One that was merely read before a purge has nothing from the remaining logs.
    """
    if not source.purged_gtid_set or {replica.flavor, source.flavor} != {Flavor.MYSQL}:
        return ""
    sets = [replica.executed_gtid_set, *(channel.received_gtid_set for channel in replica.channels)]
    if not (lacks := find_missing(Flavor.MYSQL, source.purged_gtid_set, *sets).or_empty()):
        return ""
    sent = (source.executed_gtids - source.purged_gtids).without_writer(replica)
    return abbreviated(str(lacks)) if any((sent & replica.gtids_in(gtids)).or_empty() for gtids in sets) else ""


def lost_own(server: Instance, primary: Instance) -> str:
    """Return the transactions that a server wrote and has lost, in a crash or by a restore, and that the primary has.

    A replica skips events with its own server ID, so it would replicate without an error and never get their rows.
    MariaDB keeps only the last GTID of each writer, so its range may begin too early.
    """
    if server.flavor is Flavor.MYSQL and server.server_uuid.lower() not in primary.executed_gtid_set.lower():
        return ""  # Nearly always, and neither set needs to be parsed.
    if (lost := primary.executed_gtids.only_uuids([server.server_uuid]) - server.executed_gtids).is_known:
        return str(lost)
    if server.mariadb_gtid_state is None:
        return ""
    position, known = newest_by_server(server.executed_gtid_set), _newest_known(primary)
    if known and primary.mariadb_gtid_state is not None:  # Its position also counts what its filters have excluded.
        known |= newest_by_server(primary.mariadb_gtid_state.binlog_state)
    logged = newest_by_server(server.mariadb_gtid_state.binlog_state) if server.log_replica_updates else {}
    pieces = []
    for (domain, writer), last in known.items():
        if writer != server.server_id:
            continue
        reached = max((number for (other, _), number in position.items() if other == domain), default=0)
        # Its position passes what it skips. Its log shows the gap if it began earlier, which that of a copy may not.
        earlier = [
            number for origin, number in logged.items() if origin[0] == domain and known.get(origin) == number < last
        ]
        if server.log_replica_updates and (start := _log_start(server, domain)) is not None and start < last:
            earlier.append(start)
        if earlier or ((domain, writer) in position and (domain, writer) in logged):
            reached = min(reached, max([logged.get((domain, writer), 0), *earlier]))
        if last > reached:
            pieces.append(f"{domain}-{writer}-{reached + 1}-{last}")
    return ",".join(pieces)


def overtaken(server: Instance, position: str) -> str:
    """Return transactions of an earlier position that a MariaDB server lacks, although its position may be past them.

    Another writer has taken its sequence numbers further, as after a restore with a channel from another cluster. Of a
    writer that it has no record of, only the last transaction is known to be missing.
    """
    known, pieces = _newest_known(server), []
    last_writers = dict(newest_by_server(server.executed_gtid_set).keys()) if known else {}
    own_domain = server.settings.gtid_domain_id if server.settings else None
    for (domain, writer), last in newest_by_server(position).items():
        is_written_here = writer == server.server_id or domain == own_domain  # Imports change their writer.
        is_passed = last_writers.get(domain, writer) not in (writer, server.server_id)
        if is_written_here and is_passed and (reached := known.get((domain, writer), last - 1)) < last:
            pieces.append(f"{domain}-{writer}-{reached + 1}-{last}")
    return ",".join(pieces)


def _log_start(server: Instance, domain: int) -> int | None:
    """Return the last sequence number of a domain before the oldest binary log of a MariaDB server; None = unknown."""
    purged = (number for (other, _), number in newest_by_server(server.purged_gtid_set).items() if other == domain)
    return max(purged, default=0 if server.has_complete_log else None)


def written_as_replica(replica: Instance, primary: Instance) -> str:
    """Return the newest GTIDs that a MariaDB replica wrote itself while this server was the primary, by domain.

    A primary that was made from a backup does not know every former writer. But it has replicated nothing beyond its
    replica position, so a later transaction that its binary log lacks never reached it.
    """
    own, upstream = replica.mariadb_gtid_state, primary.mariadb_gtid_state
    if own is None or upstream is None:
        return ""
    logged = newest_by_server(upstream.binlog_state)
    replicated = {domain: last for (domain, _), last in newest_by_server(upstream.replica_position).items()}
    return ",".join(
        f"{domain}-{writer}-{last}"
        for (domain, writer), last in newest_by_server(own.binlog_state).items()
        if writer == replica.server_id and last > max(logged.get((domain, writer), 0), replicated.get(domain, 0))
    )


def has_unreplicated_write(replica: Instance, primary: Instance) -> bool:
    """Return whether a MariaDB replica has a write of its own that the primary lacks, also from before its term."""
    state, own = replica.mariadb_gtid_state, f"-{replica.server_id}-"
    if state is None or own not in state.binlog_state:
        return False
    writers = (writer for _, writer in newest_by_server(logged_alone(replica, [primary])))
    return bool(written_as_replica(replica, primary)) or replica.server_id in writers


def _newest_known(server: Instance) -> dict[_Origin, int]:
    """Return the newest transaction of each domain and writer that a server is known to have had.

    The result is empty if the server does not log replicated transactions: then its log shows only its own.
    """
    state = server.mariadb_gtid_state
    if state is None or server.log_replica_updates is False:
        return {}
    return newest_by_server(gtid_state_of(server))


def _compare_positions(server: Instance, other: Instance) -> Comparison:
    """Compare the newest transaction of each domain with the newest one that the other server has from the same writer.

    MariaDB itself compares positions by sequence number alone, whichever server wrote the transactions.
    """
    if other.mariadb_gtid_state is None:
        return Unknown(f"the state of the binary log of {other.key} was not read")
    known = newest_by_server(gtid_state_of(other))
    pieces = list(filter(None, logged_alone(server, [other]).split(",")))
    has_own = any(int(piece.split("-")[1]) == server.server_id for piece in pieces)
    for (domain, writer), last in newest_by_server(server.executed_gtid_set).items():
        if has_own and writer == server.server_id:
            continue
        if (domain, writer) not in known:  # It never logged anything of that writer, or was made from a backup since.
            return Unknown(f"{other.key} has no record of the writer of {domain}-{writer}-{last}")
        if last > known[domain, writer]:
            pieces.append(f"{domain}-{writer}-{known[domain, writer] + 1}-{last}")
    return Has(MariadbGtidSet.parse(",".join(pieces))) if pieces else Same()


def newest_by_server(positions: str) -> dict[_Origin, int]:
    """Return the highest sequence number in a list of MariaDB positions, by domain and server ID.

    A computed set may also have ranges, as `MariadbGtidSet` writes them.
    """
    newest: dict[_Origin, int] = {}
    for position in "".join(positions.split()).split(","):
        if position:
            domain, server, *_, number = (int(part) for part in position.split("-"))
            newest[domain, server] = max(number, newest.get((domain, server), 0))
    return newest


def find_missing_by_writer(state: str, server_id: int, other_state: str) -> dict[_Origin, range]:
    """Return the sequence numbers in the GTID state of a MariaDB server that another state lacks, by domain and writer.

    For example, `0-1-500` has 101 to 500 of server 1 that `0-1-100,0-2-900` lacks, although 900 is the higher number.
    """
    own, other = newest_by_server(state), newest_by_server(other_state)
    ranges = {}
    for origin, last in sorted(own.items()):
        domain, writer = origin
        shared = max((min(own[key], other[key]) for key in own.keys() & other.keys() if key[0] == domain), default=0)
        # A server that was made from a backup does not list the writers before that backup.
        inherited = origin not in other and writer != server_id and last < shared
        if last > other.get(origin, 0) and not inherited:
            ranges[origin] = range(other.get(origin, 0) + 1, last + 1)
    return ranges


def gtid_state_of(server: Instance) -> str:
    """Return every position that a MariaDB server is known to have reached, with the writer of each."""
    state = server.mariadb_gtid_state
    positions = (state.binlog_state, state.replica_position) if state else ()
    return ",".join(filter(None, (*positions, server.executed_gtid_set)))


def would_skip(server: Instance, primary: Instance, former: Instance, promoted_state: str) -> bool:
    """Return whether a MariaDB server would miss transactions if it resumed from a primary at its position.

    A server logs transactions of its predecessor after its own if a client wrote to it before its promotion, or if a
    power cut has restored its channel since. A replica resumes after its last GTID. If it has that one from the
    predecessor itself, it never receives what lies before it in the primary's log. Any transaction that the primary
    has logged since the promotion may lie there, unless its log has shown that it does not.

    Args:
        former: A former primary.
        promoted_state: `gtid_binlog_state` of the server that replaced `former`, at that time; empty = not known.
    """
    if primary.mariadb_gtid_state is None or not promoted_state or primary.server_id == former.server_id:
        return False
    logged, before = newest_by_server(primary.mariadb_gtid_state.binlog_state), newest_by_server(promoted_state)
    has = _newest_known(server) if server.key == former.key else {}
    # A write takes the next number of its domain, so it precedes every transaction with the same or a higher one.
    if any(
        writer == primary.server_id and has.get((domain, writer), last) < last <= has.get((domain, former.server_id), 0)
        for (domain, writer), last in before.items()
    ):
        return True
    written = {origin for origin, last in logged.items() if last != before.get(origin)}
    early = newest_by_server(primary.state_before_writes or "")
    return any(
        _last_in_order(origin, before, early) < number <= logged[origin]
        and any(domain == origin[0] and writer != origin[1] for domain, writer in written)
        for origin, number in newest_by_server(server.executed_gtid_set).items()
        if origin[1] == former.server_id and origin in before and origin in logged
    )


def written_past(server: Instance, source: Instance) -> str:
    """Return the newest transactions of a source that a detached MariaDB server lacks, and has passed by own writes.

    It resumes after its last write. A source that has received this write would send nothing that came before.
    """
    if server.channels or (own := server.mariadb_gtid_state) is None or source.mariadb_gtid_state is None:
        return ""
    has, logged = _newest_known(server), newest_by_server(source.mariadb_gtid_state.binlog_state)
    replicated = {domain: last for (domain, _), last in newest_by_server(own.replica_position).items()}
    written = {
        domain: last
        for (domain, writer), last in newest_by_server(server.executed_gtid_set).items()
        if writer == server.server_id and logged.get((domain, writer)) == last
    }
    return ",".join(
        f"{domain}-{writer}-{last}"
        for (domain, writer), last in logged.items()
        if max(has.get((domain, writer), last), replicated.get(domain, 0)) < last <= written.get(domain, 0)
    )


def _last_in_order(origin: _Origin, promoted: Mapping[_Origin, int], early: Mapping[_Origin, int]) -> int:
    """Return the last transaction of a former primary that is known to precede all that others have written since.

    Args:
        promoted, early: States of the log: at the promotion of its successor, and `Instance.state_before_writes`.
    """
    others = (other for other in (*promoted, *early) if other[0] == origin[0] and other != origin)
    is_only_writer = all(promoted.get(other) == early.get(other) for other in others)
    return max(promoted[origin], early.get(origin, 0) if is_only_writer else 0)

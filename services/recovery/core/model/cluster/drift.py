"""Detects data drift, and computes how it spreads between servers. Pure.

*Data drift* means that a server's rows may differ from the primary's although the GTIDs agree. Typical causes are a
replication filter and a skipped transaction.

The evidence for drift is transient: an operator removes the filter, or the position advances. The record therefore
keeps all drift until a rebuild, a row comparison or an operator clears it. `rules/drift.py` updates the record.
"""

from collections.abc import Iterable, Iterator

from services.recovery.core.model.cluster.classify import find_new_setback
from services.recovery.core.model.cluster.stops import has_passed_conflict
from services.recovery.core.model.servers.positions import get_received
from services.recovery.core.model.servers.record import MemberRecord
from services.shared.mysql.extra_transactions import has_unreplicated_write, written_past
from services.shared.topology.drift import Cause, Drift, Drifts, merged
from services.shared.topology.instance import Instance
from services.shared.topology.process import ProcessMatch, match_process
from services.shared.topology.role import Role


def drift_of(record: MemberRecord | None, server: Instance | None) -> Drifts:
    """Return a server's data drift: the stored causes, plus the causes in its last probe."""
    recorded_drift = () if record is None else record.drift
    detected_drift = () if server is None else tuple(_detect_drift(server, record))
    return merged(*recorded_drift, *detected_drift) if detected_drift else recorded_drift


def _detect_drift(server: Instance, record: MemberRecord | None) -> Iterator[Drift]:
    setback = None if server.setback is None or server.allows_anonymous else find_new_setback(record, server)
    # A writable server may have reused the lost GTIDs since its last probe.
    if setback is not None and (setback.reused or (server.takes_writes and not setback.of_replica)):
        yield Drift(Cause.REUSED_GTIDS)
    if (record is None or record.role is not Role.PRIMARY) and server.has_filters:
        yield Drift(Cause.FILTERED)
    if record is not None:
        yield from detect_restart_drift(record, server)
    if record is not None and has_passed_conflict(record, server):
        yield Drift(Cause.SKIPPED, server.executed_gtid_set)


def detect_restart_drift(record: MemberRecord, server: Instance) -> Iterator[Drift]:
    """Yield a suspicion of data drift if a server has restarted while primacy had relaxed its flush settings.

    Its tables and its binary log may then have lost different commits.
    """
    if record.saved_flushing and match_process(server, record.saved_flushing.process) is ProcessMatch.OTHER:
        yield Drift(Cause.UNFLUSHED_BACKLOG)


def detect_local_write_drift(server: Instance, role: Role, primary: Instance) -> Iterator[Drift]:
    """Yield the data drift that results from writes made directly on a MariaDB replica.

    MariaDB resumes replication by sequence number, whichever server has used the number. For example, a replica that
    wrote 0-2-101 itself can skip 0-1-101 of the primary.
    """
    if not server.traits.has_gtid_positions or server.group is not None:
        return
    if not server.takes_writes and written_past(server, primary):  # A writer may still be adopted.
        yield Drift(Cause.SKIPPED)
    if role not in (Role.REPLICA, Role.LEFT, Role.CLAIMED) or not server.channels or primary.sources:
        return
    # A write is drift only on a server that acts as a replica. After a setback, the primary itself may have lost the
    # transaction.
    is_receiving = role is not Role.CLAIMED and server.is_receiving
    if (server.read_only or is_receiving) and primary.setback is None and has_unreplicated_write(server, primary):
        yield Drift(Cause.WRITE_ON_REPLICA)


def select_spreading_drift(drifts: Iterable[Drift], candidate: Instance | None = None) -> Drifts:
    """Return the causes of a server's data drift that also affect its replicas, such as a skipped transaction.

    Args:
        candidate: The recipient, if it is about to fetch only the transactions that it has not received. None: the
            recipient may have received any transaction from that server.
    """
    # A rewind has removed its transactions from the binary log, so that drift cannot spread.
    in_log = (drift for drift in drifts if drift.cause is not Cause.REWOUND)
    return tuple(drift for drift in in_log if candidate is None or not _has_received_affected_gtids(candidate, drift))


def _has_received_affected_gtids(candidate: Instance, drift: Drift) -> bool:
    """Return whether a candidate has already received all GTIDs of a drift; False if the drift names none."""
    if not drift.gtid_set or not candidate.sources:
        return False
    return get_received(candidate, candidate.sources[0]).has_reached(candidate.gtids_in(drift.gtid_set))


def spread_primary_drift(primary: MemberRecord) -> Drifts:
    """Return the data drift that all other members get when a server with data drift has become the primary.

    For example, a replica has skipped a transaction and is then promoted. Its rows are now the reference, so every
    other member may differ from it.
    """
    return merged(*(_convert_for_other_members(drift, primary.position) for drift in primary.drift))


def _convert_for_other_members(drift: Drift, position: str) -> Drift:
    """Return the drift that another member gets from one drift of the new primary, whose GTID set is `position`.

    Drift that makes GTIDs incomparable is passed on unchanged. Other drift is limited to `position`, and gets the cause
    `PROMOTION` if it is an alarm.
    """
    if not drift.handling.is_comparable:
        return drift
    return Drift(Cause.PROMOTION if drift.handling.is_alarm else drift.cause, position)


def get_rewound_gtids(record: MemberRecord | None) -> str:
    """Return the GTID set that primacy has ordered to be cut from a former primary's binary log.

    The result is empty if there was no such order, or the row changes of those transactions are known to be gone.
    """
    drifts = () if record is None else record.drift
    return next((drift.gtid_set or "" for drift in drifts if drift.cause is Cause.REWOUND), "")


def needs_row_check(record: MemberRecord | None, server: Instance) -> bool:
    """Return whether only a check of rows can prove that transactions cut from a server's binary log were rolled back.

    MariaDB takes its GTIDs from the binary log alone, so they no longer show a cut transaction that had committed, as
    one waiting for semi-sync does when its session is killed. MySQL also keeps GTIDs in InnoDB, so comparing GTIDs is
    enough.
    """
    is_rewound = record is not None and bool(get_rewound_gtids(record)) and record.role is not Role.COPYING
    return is_rewound and server.traits.has_gtid_positions

"""Every problem that primacy reports, with its code, urgency and effect. Findings, conditions and preflights use it.

A problem is found in one of three ways: by the decision table (`rules.py`), which may lead to a recovery; by a check of
each new reading of a cluster; or, if it needs values that probes do not read, by a preflight. Whatever finds it also
advises the work by hand that it needs. For what primacy can do, recovery has a row in `core/rules/advice/advise.py`.

A further continuous check needs an entry here and in `NOTICES`, and a value of `FindingKind`, also in `protos/`.
"""

from collections.abc import Mapping
from copy import replace
from datetime import timedelta
from typing import Final

from services.analysis.core.checks import (
    binary_log,
    channels,
    losses,
    offline,
    outages,
    readiness,
    servers,
    upstreams,
    weaknesses,
)
from services.analysis.core.checks.model import Problem
from services.analysis.core.kinds import NOTICES, RULE_KINDS, Claim, Severity
from services.shared.topology.findings import FindingKind

_DAMAGE: Final = Problem(severity=Severity.CRITICAL, alarm_delay=timedelta(seconds=2))
_LOSS: Final = replace(_DAMAGE, alarm_delay=timedelta(seconds=10))
"""The extra transactions of a returned primary count as lost until its fence has proven that no client saw them. On a
busy host, that took 3 s."""
_OUTAGE: Final = Problem(severity=Severity.CRITICAL, alarm_delay=timedelta(seconds=5), contradicts=Claim.WRITABLE)
"""A switchover blocks writes for less time, and so does the failover of a server that has ended."""
_WARNING: Final = Problem(severity=Severity.WARNING, alarm_delay=timedelta(seconds=5))
_RESTART: Final = Problem(severity=Severity.WARNING, alarm_delay=timedelta(seconds=15))
"""A restarted server is available again within this time."""
_UNREAD: Final = replace(_RESTART, contradicts=Claim.MONITORED)
_BEHIND: Final = replace(_RESTART, contradicts=Claim.REPLICATING)
_STOPPED: Final = _BEHIND.breaks("it falls behind, and cannot confirm that the primary has failed")
_N: Final = FindingKind

_CHECKED: Final[Mapping[FindingKind, Problem]] = {
    _N.NO_WRITABLE_PRIMARY: replace(_OUTAGE, check=offline.no_writer).breaks("there is no working primary to replace"),
    _N.TRANSACTIONS_LOST: replace(_LOSS, contradicts=Claim.CONSISTENT, check=losses.lost_transactions),
    _N.PRIMARY_SET_BACK: replace(_DAMAGE, contradicts=Claim.CONSISTENT, check=losses.set_back_primaries).breaks(
        "the promoted replica may have different data"
    ),
    _N.UNLOGGED_WRITES: Problem(
        severity=Severity.CRITICAL, contradicts=Claim.DURABLE, check=losses.unlogged_writes
    ).breaks("the promoted replica would lack those writes"),
    _N.SEVERAL_PRIMARIES: replace(_DAMAGE, contradicts=Claim.WRITABLE, check=outages.several_primaries).breaks(
        "primacy cannot tell which server to replace"
    ),
    _N.UNPUBLISHED_WRITER: replace(_OUTAGE, check=outages.unpublished_writers).breaks(
        "after a failover, it would be a second writer"
    ),
    _N.SERVER_DOWN: replace(_UNREAD, check=outages.down),
    _N.PROBER_REFUSED: replace(_WARNING, contradicts=Claim.MONITORED, check=outages.refused),
    _N.SERVER_UNMONITORED: replace(_UNREAD, check=outages.unmonitored).breaks(
        "a failover would not re-point that server"
    ),
    _N.GROUP_MEMBER_NOT_ONLINE: replace(_BEHIND, check=outages.not_online).risks(
        "the group cannot elect it as primary"
    ),
    _N.GREY_FAILURE: replace(_WARNING, check=outages.impaired),
    _N.REPLICA_BROKEN: replace(_STOPPED, alarm_delay=timedelta(seconds=2), check=outages.broken),
    _N.REPLICA_NOT_RECEIVING: replace(_STOPPED, check=outages.not_receiving, statements=channels.start),
    _N.REPLICA_NOT_APPLYING: replace(_STOPPED, check=outages.not_applying, statements=channels.start),
    _N.REPLICA_STRANDED: replace(_STOPPED, check=outages.stranded),
    _N.REPLICA_LAGS: replace(_WARNING, contradicts=Claim.REPLICATING, check=outages.lagging).risks(
        "if it is promoted, writes wait until it has caught up"
    ),
    _N.UPSTREAM_NOT_RUNNING: replace(_WARNING, contradicts=Claim.REPLICATING, check=upstreams.not_running),
    _N.UPSTREAM_NOT_ACCEPTED: replace(_WARNING, contradicts=Claim.REPLICATING, check=upstreams.not_accepted),
    _N.NOT_PROTECTED: replace(_RESTART, check=outages.unprotected).breaks("no server can take over"),
    _N.ERRANT_TRANSACTIONS: replace(
        _WARNING, contradicts=Claim.CONSISTENT, check=losses.errant_transactions, judge=servers.errant_unknown
    ).breaks("it cannot be promoted, and may be unable to replicate from a new primary"),
    _N.DATA_DRIFT: replace(_WARNING, contradicts=Claim.CONSISTENT, check=losses.data_drift).breaks(
        "it is promoted only as a last resort; its differing rows would then become the cluster's data"
    ),
    _N.UNACKNOWLEDGED_TRANSACTIONS: replace(
        _WARNING, contradicts=Claim.REPLICATING, check=losses.unacknowledged_transactions
    ).breaks("it cannot be promoted, and cannot act as a semi-sync replica"),
    _N.CAN_REJOIN: replace(_BEHIND, check=outages.can_rejoin),
    _N.DETACHED: replace(_BEHIND, check=outages.detached),
    _N.DURABILITY_REDUCED: replace(_WARNING, contradicts=Claim.DURABLE, check=outages.less_durable).risks(
        "transactions that it commits now may be lost in a failover"
    ),
    _N.GTID_INCOMPLETE: replace(_BEHIND, check=weaknesses.gtid_incomplete).risks(
        "a failover may leave replicas behind"
    ),
    _N.SEVERAL_WRITABLE: replace(
        _RESTART, contradicts=Claim.WRITABLE, check=weaknesses.several_writable, statements=servers.set_read_only
    ).breaks("a write to it becomes an errant transaction, which prevents its promotion or is lost"),
    _N.REPLICA_UNFIT: Problem(check=weaknesses.unfit),
    _N.SEEN_TWICE: Problem(check=weaknesses.seen_twice).breaks(
        "a source disconnects a replica when another one with the same UUID connects; the GTIDs of both are mixed up"
    ),
    _N.ADDRESS_CHANGED: Problem(check=weaknesses.address_changed),
    _N.READING_INCOMPLETE: Problem(check=weaknesses.reading_incomplete),
    _N.PARTIAL_PARTITION: Problem(check=weaknesses.partial_partition),
    _N.OBSERVERS_DISAGREE: Problem(check=weaknesses.observers_disagree),
}


def _of_decision_table(kind: FindingKind) -> Problem:
    if kind is FindingKind.NO_PROBLEM:
        return Problem()
    if kind in (FindingKind.LOCKED_SEMI_SYNC_PRIMARY, FindingKind.PRIMARY_CANNOT_COMMIT, FindingKind.STALLED_PRIMARY):
        return replace(_OUTAGE, alarm_delay=timedelta())  # Their rules have waited already.
    if kind is FindingKind.READ_ONLY_PRIMARY or kind.dead_primary:
        return _OUTAGE
    if kind.dead or kind.unreachable:
        return _UNREAD
    return _BEHIND if kind.name.endswith("NOT_REPLICATING") else _RESTART


PROBLEMS: Final[Mapping[FindingKind, Problem]] = {
    **{kind: replace(_of_decision_table(kind), code=kind.code) for kind in RULE_KINDS},
    **{kind: replace(_CHECKED[kind], code=kind.code) for kind in NOTICES},
}
"""The problems that are reported continuously, as findings."""

# Semi-synchronous replication first: while commits are blocked, a GRANT on the primary does not complete either.
CATALOGUE: Final = (
    *binary_log.SEMI_SYNC_RULES,
    *readiness.READINESS_RULES,
    *servers.IDENTITY_RULES,
    *servers.ACCOUNT_RULES,
    *binary_log.BINARY_LOG_RULES,
    *channels.CHANNEL_RULES,
    *channels.APPLIER_RULES,
    *PROBLEMS.values(),
)

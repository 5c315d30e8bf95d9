"""The readiness of a replica: whether it could serve applications in place of its primary. Pure.

Health, findings, preflights, the choice, the switchover and the routers read it. See `docs/reference/health.md`.
"""

import enum
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Final, NamedTuple

from services.shared.mysql.extra_transactions import never_sent, why_cannot_catch_up
from services.shared.replication.data_age import DownPrimary, age_by, list_intermediates
from services.shared.topology.channel import REASONABLE_LAG, ReplicationChannel
from services.shared.topology.drift import Drifts, Use, drift_text, handling_of
from services.shared.topology.instance import Instance, PromotionRule
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import Flavor
from services.shared.topology.shortfall import Lack, Shortfall
from services.shared.topology.traits import TRAITS
from services.shared.wording import and_more

_APPLIER_KILLED: Final = 1756
"""MySQL leaves this error on a parallel applier that was killed, as a failover does to one that waits for the rest of a
transaction. The transaction is rolled back, so the applier is merely stopped."""
_MAX_NAMED: Final = 3


class Grade(enum.IntEnum):
    """From best to worst; the numbers are those of `ReplicaVerdict.Grade`."""

    READY = 1
    LAST_RESORT = 2
    UNFIT = 3


class FailedCheck(enum.Enum):
    """The reasons that the probes and the record show."""

    UNREACHABLE = "unreachable"
    NO_GTID = "no-gtid"
    APPLIER_FAILED = "applier-failed"
    MULTI_SOURCE = "multi-source"
    NO_SOURCE = "no-source"
    BANNED = "banned"
    NO_LOG = "no-log"
    SERVER_ID = "server-id"
    GTID_MODE = "gtid-mode"
    PURGED = "purged"
    ERRANT = "errant"
    DRIFT = "drift"
    STOPPED = "stopped"
    LAGS = "lags"
    DELAYED = "delayed"
    UNCHECKED_RESTART = "unchecked-restart"


class MismatchSeverity(enum.IntEnum):
    """What applications would notice on a server with a mismatch; larger is worse."""

    NONE = 0
    OTHER_BEHAVIOUR = 1
    UNTRUSTED = 2
    ACCESS_DENIED = 3
    OLD_DATA = 4


class Effect(NamedTuple):
    """What follows from a kind of reason.

    Attributes:
        work: What a person does about it; empty: a finding of its own reports it, with its advice.
        hides_age: The lag that the replica has reported does not show how old its data is.
    """

    grade: Grade
    severity: MismatchSeverity = MismatchSeverity.NONE
    work: str = ""
    hides_age: bool = False


_COPY: Final = (
    "copy the account {subject} to {server} (SHOW CREATE USER, SHOW GRANTS); on a replica, with sql_log_bin = 0"
)
_UNLOGGED: Final = " without logging it (see docs/how-to/repair.md#repair-the-schema)"
_RENEW: Final = "renew the TLS certificate of {server}, and reload it (ALTER INSTANCE RELOAD TLS; MariaDB: FLUSH SSL)"
EFFECTS: Final[Mapping[FailedCheck | Lack, Effect]] = {
    FailedCheck.UNREACHABLE: Effect(Grade.UNFIT, hides_age=True),
    FailedCheck.NO_GTID: Effect(Grade.UNFIT),
    FailedCheck.APPLIER_FAILED: Effect(Grade.UNFIT),
    FailedCheck.MULTI_SOURCE: Effect(Grade.UNFIT),
    FailedCheck.NO_SOURCE: Effect(Grade.UNFIT, hides_age=True),
    FailedCheck.BANNED: Effect(Grade.UNFIT),
    FailedCheck.NO_LOG: Effect(
        Grade.LAST_RESORT,
        work="complete its binary log with `primacy preflight {server} --apply`, and restart it",
    ),
    FailedCheck.SERVER_ID: Effect(Grade.LAST_RESORT),
    FailedCheck.GTID_MODE: Effect(Grade.LAST_RESORT),
    FailedCheck.PURGED: Effect(Grade.LAST_RESORT, work="rebuild {server}"),
    FailedCheck.ERRANT: Effect(Grade.LAST_RESORT),
    FailedCheck.DRIFT: Effect(Grade.LAST_RESORT),
    FailedCheck.STOPPED: Effect(Grade.LAST_RESORT),
    FailedCheck.LAGS: Effect(Grade.LAST_RESORT),
    FailedCheck.DELAYED: Effect(Grade.LAST_RESORT, work="add a replica without a delay"),
    FailedCheck.UNCHECKED_RESTART: Effect(Grade.READY),
    Lack.STANDSTILL: Effect(Grade.LAST_RESORT, MismatchSeverity.OLD_DATA, hides_age=True),
    Lack.MISSED_TRANSACTIONS: Effect(Grade.LAST_RESORT, MismatchSeverity.OLD_DATA, hides_age=True),
    Lack.ACCOUNT: Effect(Grade.LAST_RESORT, MismatchSeverity.ACCESS_DENIED, _COPY),
    Lack.PASSWORD: Effect(Grade.LAST_RESORT, MismatchSeverity.ACCESS_DENIED, _COPY),
    Lack.GRANTS: Effect(Grade.LAST_RESORT, MismatchSeverity.ACCESS_DENIED, _COPY),
    Lack.PLUGIN: Effect(Grade.LAST_RESORT, MismatchSeverity.ACCESS_DENIED, "load the plugin of {subject} on {server}"),
    Lack.REPLICATION_ACCOUNT: Effect(Grade.LAST_RESORT),
    Lack.SETTING: Effect(
        Grade.LAST_RESORT, MismatchSeverity.OTHER_BEHAVIOUR, "give {subject} the same value on all servers"
    ),
    Lack.CERTIFICATE_EXPIRED: Effect(Grade.LAST_RESORT, MismatchSeverity.UNTRUSTED, _RENEW),
    Lack.CERTIFICATE_EXPIRES: Effect(Grade.READY, work=_RENEW),
    Lack.OBJECT: Effect(
        Grade.LAST_RESORT, MismatchSeverity.OTHER_BEHAVIOUR, "create the {subject} on {server}" + _UNLOGGED
    ),
    Lack.DEFINITION: Effect(
        Grade.LAST_RESORT, MismatchSeverity.OTHER_BEHAVIOUR, "correct the {subject} on {server}" + _UNLOGGED
    ),
    Lack.DEFINER: Effect(Grade.LAST_RESORT, MismatchSeverity.OTHER_BEHAVIOUR, _COPY),
    Lack.NOTE: Effect(Grade.READY, work="if that is not intended, correct it on {server}"),
    Lack.NOT_CHECKED: Effect(Grade.READY),
    Lack.EARLIER_CONFLICT: Effect(Grade.READY),
    Lack.UNKNOWN: Effect(Grade.LAST_RESORT, MismatchSeverity.OTHER_BEHAVIOUR, "correct that on {server}"),
}


class Reason(NamedTuple):
    """One failed readiness check; the fields are those of `Shortfall`."""

    kind: FailedCheck | Lack
    text: str
    subject: str = ""

    @property
    def effect(self) -> Effect:
        return EFFECTS[self.kind]

    def work_on(self, server: Instance) -> str:
        return self.effect.work.format(server=server.key, subject=self.subject)


@dataclass(frozen=True, slots=True)
class Readiness:
    """The reasons about a replica, the worst first. Those of a ready one are only remarks."""

    replica: Instance
    reasons: tuple[Reason, ...]
    intermediates: Sequence[Instance] = ()

    @property
    def grade(self) -> Grade:
        return self.reasons[0].effect.grade if self.reasons else Grade.READY

    @property
    def severity(self) -> MismatchSeverity:
        return max((reason.effect.severity for reason in self.reasons), default=MismatchSeverity.NONE)

    @property
    def objections(self) -> list[Reason]:
        """The reasons for which it is not ready."""
        return [reason for reason in self.reasons if reason.effect.grade is not Grade.READY]

    @property
    def mismatches(self) -> list[Reason]:
        """The reasons that applications would notice."""
        return [reason for reason in self.reasons if reason.effect.severity]

    def has(self, kind: FailedCheck | Lack) -> bool:
        return any(reason.kind is kind for reason in self.reasons)

    def data_age(self, down: DownPrimary | None = None) -> timedelta | None:
        """Return how old its data was when it was read; None = not known.

        It is no younger than that of its source: below a replica that is an hour behind, a server reports no lag
        whenever it has applied all that it got.
        """
        if any(reason.effect.hides_age for reason in self.reasons):
            return None
        chain = (self.replica, *self.intermediates)
        ages = [age_by(channel, server, down) for server in chain for channel in server.channels]
        return None if None in ages else max(filter(None, ages), default=timedelta())

    def why_no_reads(self, max_lag: timedelta, down: DownPrimary | None = None) -> str:
        """Return why a router sends it no readers; empty = it does. An age that is not known is too high."""
        if self.replica.downtime is not None:
            return "it is in downtime"
        if (age := self.data_age(down)) is None:
            stopped = "it or its source does not replicate" if self.intermediates else "it does not replicate"
            return next((reason.text for reason in self.reasons if reason.effect.hides_age), stopped)
        return f"it lags by {age.total_seconds():.0f} s" if age > max_lag else ""


class Peers:
    """The servers of a cluster that respond, for the reasons that take a second reading."""

    def __init__(self, servers: Iterable[Instance]) -> None:
        self._by_key = {server.key: server for server in servers if not server.reading.has_failed}
        self._by_id = defaultdict[int, list[Instance]](list)
        for server in self._by_key.values():
            self._by_id[server.server_id].append(server)

    def why_id_shared(self, replica: Instance) -> str:
        if replica.key not in self._by_key or not replica.server_id:
            return ""
        twins = (server.key for server in self._by_id[replica.server_id] if server.server_uuid != replica.server_uuid)
        return next((f"it has the server_id of {twin}" for twin in twins), "")

    def why_log_missing(self, replica: Instance) -> str:
        """Return why its source cannot send what it lacks. A source keeps the logs that a connected replica reads."""
        for channel in replica.channels_in_use if replica.key in self._by_key else ():
            source = self._by_key.get(channel.source)
            if source is None or not channel.gtid_positioning:
                continue
            may_lack = not channel.is_receiving or never_sent(replica, source)
            if may_lack and (reason := why_cannot_catch_up(replica, source)):
                return reason
        return ""


def readiness_of(
    replica: Instance,
    *,
    by_gtid: bool = True,
    flavor: Flavor | None = None,
    channel: ReplicationChannel | None = None,
    drifts: Drifts | None = None,
    ban: str = "",
    peers: Peers | None = None,
    primary: Instance | None = None,
    intermediates: Sequence[Instance] = (),
    has_unchecked_restart: bool = False,
) -> Readiness:
    """Return the readiness of a replica.

    Args:
        by_gtid: False: its siblings replicate by file and position, so it needs no GTIDs.
        flavor: That of its primary; None: the same as its own.
        channel: The only channel that counts; None: all do.
        drifts: Its drift, if more is known than discovery has taken from the record.
        ban: Why the policy or the record of its cluster excludes it.
        peers: None: it is not compared with them. A failover needs that only for its next source.
        primary: If it does not respond, a lost connection to it is no failed check of the replica.
        intermediates: The servers between it and the primary, whose lag and delay it inherits.
        has_unchecked_restart: The record of its cluster has a restart that may hide a skipped transaction.
    """
    channels = replica.channels_in_use if channel is None else (channel,)
    drifts = replica.drift if drifts is None else drifts
    texts = {
        FailedCheck.UNREACHABLE: replica.reading.has_failed and "it does not respond",
        FailedCheck.NO_GTID: by_gtid and why_without_gtids(replica, channels, flavor or replica.flavor),
        FailedCheck.APPLIER_FAILED: applier_failure(channels),
        FailedCheck.MULTI_SOURCE: len(replica.channels) > 1 and "it also replicates from another source",
        FailedCheck.NO_SOURCE: not replica.sources and "it has no source",
        FailedCheck.BANNED: ban or _own_ban(replica, drifts),
        FailedCheck.NO_LOG: why_without_log(replica),
        FailedCheck.SERVER_ID: peers and peers.why_id_shared(replica),
        FailedCheck.GTID_MODE: replica.allows_anonymous
        and any(channel.gtid_positioning for channel in channels)
        and f"its gtid_mode is {replica.gtid_mode}",
        FailedCheck.PURGED: peers and peers.why_log_missing(replica),
        FailedCheck.ERRANT: replica.errant_gtid_set and "it has errant transactions",
        FailedCheck.DRIFT: handling_of(drifts).promoted is Use.LAST and drift_text(drifts),
        FailedCheck.STOPPED: any(_is_stopped(channel, primary) for channel in channels) and "it does not replicate",
        FailedCheck.LAGS: any(channel.lags() for channel in channels) and "it lags",
        FailedCheck.DELAYED: _why_delayed(channels, intermediates),
        FailedCheck.UNCHECKED_RESTART: has_unchecked_restart
        and "its rows have not been verified since a restart that could hide a skipped transaction",
    }
    reasons = [
        *(Reason(failed_check, text) for failed_check, text in texts.items() if text),
        *reasons_of(replica.shortfalls),
    ]
    reasons.sort(key=lambda reason: (-reason.effect.grade, -reason.effect.severity))
    return Readiness(replica, tuple(reasons), intermediates)


def readiness_for_reads(
    members: Mapping[InstanceKey, Instance], primary: InstanceKey | None
) -> dict[InstanceKey, Readiness]:
    """Return the readiness of each member of a cluster, as routers need it."""
    return {
        key: readiness_of(member, intermediates=list_intermediates(member, members, primary))
        for key, member in members.items()
    }


def reasons_of(shortfalls: Iterable[Shortfall]) -> Iterator[Reason]:
    """Yield the mismatches that comparisons with the primary have found. They still apply after a promotion."""
    return (Reason(shortfall.lack, shortfall.text, shortfall.subject) for shortfall in shortfalls)


def text_of(reasons: Iterable[Reason]) -> str:
    """Return the first few reasons as clauses; empty if there is none."""
    texts = [reason.text for reason in reasons]
    return "; ".join(texts[:_MAX_NAMED]) + and_more(len(texts) - _MAX_NAMED, "; {}")


def any_by_gtid(replicas: Iterable[Instance]) -> bool:
    return any(channel.gtid_positioning for replica in replicas for channel in replica.channels)


def _is_stopped(channel: ReplicationChannel, primary: Instance | None) -> bool:
    if primary is not None and primary.reading.has_failed and channel.source == primary.key:
        return not channel.is_applying  # A failover also stops the IO thread.
    return not channel.replicating


def _why_delayed(channels: Iterable[ReplicationChannel], intermediates: Iterable[Instance]) -> str:
    if any(channel.sql_delay > REASONABLE_LAG for channel in channels):
        return "it is a delayed replica"
    delayed = (source.key for source in intermediates if source.configured_delay > REASONABLE_LAG)
    return next((f"it is below the delayed replica {source}" for source in delayed), "")


def _own_ban(replica: Instance, drifts: Drifts) -> str:
    if handling_of(drifts).promoted is Use.NEVER:
        return drift_text(drifts)
    return "its promotion rule is must-not" if replica.promotion_rule is PromotionRule.MUST_NOT else ""


def applier_failure(channels: Iterable[ReplicationChannel]) -> str:
    """Return the error that has stopped an applier; empty if none has, or if a start is enough to end the error."""
    for channel in channels:
        is_transient = channel.sql_errno in (0, _APPLIER_KILLED) or channel.has_given_up_lock
        if not is_transient and not channel.is_applying:
            return f"its applier stopped with error {channel.sql_errno}"
    return ""


def why_without_gtids(replica: Instance, channels: Iterable[ReplicationChannel], flavor: Flavor | None) -> str:
    """Return why some channels of a replica cannot change their source by GTID; empty if they can."""
    if replica.traits is not TRAITS[flavor]:
        return "its GTIDs are of a different flavor than the primary's"
    if not all(channel.gtid_positioning for channel in channels):
        return "it does not use GTID auto-positioning"
    # A server refuses GTID auto-positioning with another gtid_mode; an unread mode cannot contradict it.
    if replica.traits.has_gtid_mode and replica.gtid_mode.upper() not in ("", "ON", "ON_PERMISSIVE"):
        return f"its gtid_mode is {replica.gtid_mode}"
    return ""


def why_without_log(replica: Instance) -> str:
    """Return why the binary log of a replica lacks the transactions that it has applied; empty if it has them."""
    if not replica.has_binary_log:
        return "its binary log is off"
    if replica.has_closed_log:
        return "an error has closed its binary log until its restart"
    return "" if replica.logs_what_it_replicates else "its log_replica_updates is off"

"""The preconditions of automatic recoveries that operators configure, such as policy, pause and downtime. Pure.

- Observers: enough nodes, by policy, must see the same failure. Analysis reports what each node sees, and when the
  others have had time to respond. A single node, or one of two, needs no other observer unless a policy says so.
- The circuit breaker: after too many automatic recoveries in a period, further ones are paused. Many simultaneous
  failures are more often a network partition, or an error in detection, than many dead servers, so an operator should
  check first. The limit depends on the number of clusters: if one of three data centres fails, a third of all primaries
  may fail with it, and each of their clusters needs a recovery. Every started recovery counts, whatever its result,
  until it is acknowledged.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from copy import replace
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Final

from primacy.consensus.v1 import registry_pb2 as pb

from services.recovery.core.model import advised
from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.errors import DeclarationRefused, RecoveryForbidden
from services.recovery.core.model.finding import BlockerKind, ConsensusLeader, Finding
from services.recovery.core.model.recovery import AUTOMATIC, JournalRecord
from services.recovery.core.model.servers.record import ClusterRecord, MemberRecord
from services.recovery.core.model.step import RecoveryKind, RecoveryState
from services.recovery.core.rules.decision.declarations import declare_resume
from services.recovery.core.safety.other_groups import END_OTHER_GROUP
from services.shared.advice.advice import Advice, WaitUntil, by_hand
from services.shared.registry.items import Registry, Scope, author, end_of, moment
from services.shared.registry.policy import FIELDS, Mode, Policy, WithoutObservers, field_text, option_name, value_text
from services.shared.registry.settings import setting_refusal
from services.shared.runtime.config.values import parse_duration
from services.shared.topology.instance import Instance
from services.shared.topology.snapshot import scope_argument

COUNT_SETTING: Final = "brake.recoveries"
"""The name of the setting that limits automatic failovers: a count, a share of the clusters (`40%`), or `0` = off."""
PERIOD_SETTING: Final = "brake.period"
"""Setting: the period in which the circuit breaker counts recoveries, with a unit, such as `10m`."""
MIN_BREAKER_COUNT: Final = 10
"""The circuit breaker allows at least this many failovers per period if its limit is a percentage of the clusters."""
_DEFAULT_SHARE: Final = "40%"


@dataclass(frozen=True, slots=True)
class CircuitBreaker:
    """The fleet-wide limit on automatic failovers in a period; a count of 0 disables the circuit breaker."""

    count: int = MIN_BREAKER_COUNT
    period: timedelta = timedelta(minutes=10)

    def __str__(self) -> str:
        return f"{self.count} recoveries within {value_text(self.period)}"

    def compute_reset_time(
        self, records: Iterable[JournalRecord], now: datetime, unrecorded_count: int = 0
    ) -> datetime | None:
        """Return until when automatic recoveries are paused; None if they are not.

        Args:
            unrecorded_count: Number of started recoveries that have no record yet.
        """
        if not self.count:
            return None
        times = sorted(time for time in _list_counted_start_times(records) if time > now - self.period)
        if len(times) + unrecorded_count < self.count:
            return None
        # If there were more than allowed, several must age out before the next one may start.
        excess_count = len(times) + unrecorded_count - self.count
        return times[excess_count] + self.period if excess_count < len(times) else now + self.period


def _list_counted_start_times(records: Iterable[JournalRecord]) -> Iterator[datetime]:
    """Yield the start times of the automatic failovers that count towards the fleet-wide limit (circuit breaker).

    Failovers that an operator has acknowledged are left out. Of a cluster's failed failovers, only the newest is
    included. Otherwise one compromised server could report ever new dead sources, cause a failed failover for each, and
    so exhaust the limit for all clusters.
    """
    last_failed_times: dict[str, datetime] = {}
    for record in records:
        recovery = record.recovery
        start_time = record.register_time or recovery.start_time
        is_counted = (
            recovery.started_by == AUTOMATIC and recovery.counts_as_promotion and record.acknowledgement is None
        )
        if not is_counted or start_time is None:
            continue
        if recovery.state is RecoveryState.FAILED:
            last_failed_times[recovery.cluster_id] = max(
                start_time, last_failed_times.get(recovery.cluster_id, start_time)
            )
        else:
            yield start_time
    yield from last_failed_times.values()


def parse_circuit_breaker(settings: Mapping[str, pb.Setting], cluster_count: int) -> CircuitBreaker:
    """Return the fleet-wide limit on automatic failovers from the settings; an invalid value gets the default.

    Args:
        cluster_count: How many clusters have a recorded primary.
    """
    count, period = settings.get(COUNT_SETTING), settings.get(PERIOD_SETTING)
    limit = count.value if count and not setting_refusal(COUNT_SETTING, count.value) else _DEFAULT_SHARE
    number = int(limit.removesuffix("%"))
    breaker = CircuitBreaker(
        max(MIN_BREAKER_COUNT, cluster_count * number // 100) if "%" in limit and number else number
    )
    if period and not setting_refusal(PERIOD_SETTING, period.value):
        return replace(breaker, period=parse_duration(period.value))
    return breaker


@dataclass(frozen=True, slots=True)
class GateContext:
    """The state against which the gates of an automatic recovery are checked.

    Attributes:
        records: The recoveries of the cluster, and other recoveries that name the instance.
        now: The time, by the clock that also timestamps the records.
        forbidden: Why the consensus service refused to store the last new recovery, as long as the reason has not
            changed.
        paused_until: When the tripped circuit breaker resets; None = it has not tripped.
        hook_refusal: Why detection hooks block the recovery; empty if they do not.
        unrecorded: The retry backoff of a server that is no member of any cluster; None = it has none.
    """

    cluster: Cluster
    leadership: ConsensusLeader
    lease_live: bool
    records: Sequence[JournalRecord]
    now: datetime
    forbidden: RecoveryForbidden | None = None
    registry: Registry = field(default_factory=Registry)
    circuit_breaker: CircuitBreaker = field(default_factory=CircuitBreaker)
    paused_until: datetime | None = None
    hook_refusal: str = ""
    unrecorded: MemberRecord | None = None

    def open_record(self, cluster_id: str) -> JournalRecord | None:
        return next(
            (record for record in self.records if record.open and record.recovery.cluster_id == cluster_id), None
        )


@dataclass(frozen=True, slots=True)
class Closed:
    """Why a gate blocks an automatic recovery, with advice for the operator.

    Attributes:
        until: When the block ends by itself; None = never, or not known.
        by: The operator who caused the block; empty = no person.
    """

    blocker: BlockerKind
    reason: str
    advice: Advice
    until: datetime | None = None
    by: str = ""


Check = Callable[[Finding, GateContext], Closed | None]


def advise_allowing_changes(policy: Policy, registry: Registry) -> Advice:
    """Return advice on setting the policy's mode to `act`, which allows primacy to change servers."""
    if policy.is_shared_backend:
        return by_hand("move the shared backend to a database that primacy does not manage")
    if policy.other_group:
        return END_OTHER_GROUP
    if (scope := policy.scope_of("mode")) is None:
        return by_hand("start the node with recovery.policy = act (`primacy up --policy act`) to allow recoveries")
    request = advised.set_policy(scope, _get_scope_name(scope, registry) or "fleet", mode=Mode.ACT)
    return Advice.of(request.that("allows recoveries"))


def is_allowed_by_mode(policy: Policy, kind: RecoveryKind | None) -> bool:
    """Return whether the mode of a policy lets a recovery of this kind change servers; None = any other change."""
    is_repair = kind is not None and kind.about_replica and policy.repair_intermediates
    return policy.mode is Mode.ACT or (policy.mode is Mode.ADVISE and is_repair)


def check_mode(finding: Finding, context: GateContext) -> Closed | None:
    policy = context.cluster.policy_of(finding.instance)
    mode, source = policy.mode, policy.source_of("mode")
    if is_allowed_by_mode(policy, finding.recovery):
        return None
    reason = f"the mode is `{mode.value}`, in which primacy changes no server; it comes from {source}"
    stored = policy.sources.get("mode", pb.Policy())
    until = stored.expire_time.ToDatetime(UTC) if stored.HasField("expire_time") else None
    advice = advise_allowing_changes(policy, context.registry)
    return Closed(BlockerKind.POLICY, reason, advice, until, stored.written.owner)


def check_global_switch(_: Finding, context: GateContext) -> Closed | None:
    setting = context.registry.recoveries_off
    if setting is None:
        return None
    return Closed(
        BlockerKind.RECOVERIES_DISABLED,
        f"automatic recoveries are disabled for all clusters by {author(setting.written)}",
        Advice.of(advised.enable_recoveries()),
        by=setting.written.owner,
    )


def check_pause(finding: Finding, context: GateContext) -> Closed | None:
    record = context.cluster.record
    if record is None or (paused := record.pause) is None or not record.is_paused(context.now):
        return None
    until = "" if paused.end_time is None else f" until {moment(paused.end_time)}"
    reason = f"the cluster is paused{until}, by {paused.owner} ({paused.reason})"
    advice = _advise_resume(finding.cluster_alias or finding.cluster_id, record, context.cluster.servers)
    return Closed(BlockerKind.PAUSED, reason, advice, paused.end_time, paused.owner)


def _advise_resume(name: str, record: ClusterRecord, servers: Sequence[Instance]) -> Advice:
    """Return advice on how to resume automatic recovery of the paused cluster `name`.

    The advice comes from a dry run of resuming, because an operator may have promoted another server during the pause.
    """
    try:
        declaration = declare_resume(record, servers)
    except DeclarationRefused:
        return by_hand("leave only the intended primary writable, without a source").then(advised.resume(name))
    if declaration.primary is not None and declaration.abandoned:
        return Advice.of(advised.resume_with_loss(name, declaration.primary.key))
    return Advice.of(advised.resume(name))


def check_downtime(finding: Finding, context: GateContext) -> Closed | None:
    entry = context.registry.downtime_of(finding.cluster_id, finding.instance, context.now)
    if entry is not None:
        scope, end_time = Scope.of(entry), end_of(entry)
        reason = f"{scope} is in downtime until {moment(end_time)}, by {author(entry.written)}"
        end = advised.end_downtime(scope, _get_scope_name(scope, context.registry))
        advice = Advice.of(end) | Advice.of(WaitUntil("it ends", end_time))
        return Closed(BlockerKind.DOWNTIME, reason, advice, end_time, entry.written.owner)
    if not finding.downtimed:
        return None
    return Closed(BlockerKind.DOWNTIME, f"{finding.instance} is in downtime", Advice.of(WaitUntil("it ends")))


def _get_scope_name(scope: Scope, registry: Registry) -> str:
    if scope.instance is not None:
        return str(scope.instance)
    named = registry.names.get(scope.cluster_id)
    return scope_argument(scope.cluster_id, named.alias if named is not None else "")


def check_observers(finding: Finding, context: GateContext) -> Closed | None:
    if not finding.actionable:
        return None  # No server is promoted for this finding.
    policy = context.cluster.policy_of(finding.instance)
    reason = finding.observation.reason_to_wait(policy.min_observers, policy.without_observers)
    if not reason:
        return None
    scope = Scope(finding.cluster_id)
    single_observer = advised.set_policy(
        scope, _get_scope_name(scope, context.registry), min_observers=1, without_observers=WithoutObservers.ACT
    )
    advice = Advice.of(WaitUntil("enough nodes have the same result")) | Advice.of(
        single_observer.that("lets one node decide")
    )
    stored = policy.sources.get("min_observers", pb.Policy())
    return Closed(BlockerKind.OBSERVERS, reason, advice, by=stored.written.owner)


def describe_observers(finding: Finding, _: GateContext) -> str:
    """Return which nodes have observed a failure, as the text that the gate `observers` adds to a recovery's record."""
    return f"seen by {finding.observation}" if finding.observation.observers else "no other node was asked"


_ALWAYS_RECORDED: Final = ("mode", "loss_rule", "fence_required", "block_period")


def describe_policy(policy: Policy) -> tuple[str, ...]:
    """Return the policy as lines of text for a recovery's record: each option, its value, and where it was set.

    Options with their default value are omitted, except those in `_ALWAYS_RECORDED`.
    """
    return tuple(
        f"{option_name(name)} {field_text(name, value)}: {policy.source_of(name)}"
        for name in FIELDS
        if (name in _ALWAYS_RECORDED or name in policy.sources) and (value := getattr(policy, name)) is not None
    )

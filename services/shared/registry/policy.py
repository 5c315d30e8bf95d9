"""The policy: what recovery may do in the fleet, a cluster or an instance. Pure.

A further field needs one line in `Policy` and a field of the same name in `Policy` of `registry.proto`. Inheritance,
the option of `primacy policy set` and the output follow from these.
"""

import enum
from collections.abc import Iterable, Iterator, Mapping
from copy import replace
from dataclasses import dataclass, field, fields
from datetime import timedelta
from fnmatch import fnmatchcase
from functools import lru_cache
from typing import Any, Final

from primacy.consensus.v1 import registry_pb2 as pb
lazy from google.protobuf.json_format import MessageToDict

from services.shared.group_version import GroupVersion
from services.shared.mapping import mapping
from services.shared.runtime.config.values import exact_duration_text, exact_size_text, split_list
from services.shared.topology.key import InstanceKey
lazy from services.shared.registry.home import Window
lazy from services.shared.registry.items import Registry, Scope, author, scopes_of
lazy from services.shared.runtime.config.patterns import is_regex, matches_host, parse_host_patterns


class Mode(enum.Enum):
    """What automatic recovery may do, from least to most."""

    OBSERVE = "observe"
    """Only observe: no server is ever changed, not even on request."""
    ADVISE = "advise"
    """Report the planned actions: no server is changed, not even on request, except by `repair_intermediates`."""
    ACT = "act"
    """Carry out recoveries."""


class Durability(enum.Enum):
    """How commits are protected, from least to most; see `docs/how-to/durability.md`."""

    ASYNC = "async"
    SEMI_SYNC = "semi_sync"
    STRICT = "strict"
    STRICT_CROSS_SITE = "strict_cross_site"

    @property
    def is_strict(self) -> bool:
        return self in (Durability.STRICT, Durability.STRICT_CROSS_SITE)


class LossRule(enum.Enum):
    """How much a failover may lose."""

    LOSSLESS = "lossless"
    BOUNDED = "bounded"
    AVAILABILITY_FIRST = "availability_first"


class WithoutObservers(enum.Enum):
    """What to do if too few nodes confirm that a primary is dead."""

    WAIT = "wait"
    ACT = "act"


DEFAULT_DEGRADE_AFTER: Final = timedelta(seconds=5)
"""The delay that primacy advises for a policy that sets a strict durability."""
_FAILURE_TIMEOUT: Final = timedelta(seconds=6)
_STRICT_FAILURE_TIMEOUT: Final = timedelta(seconds=2.5)
"""The default under a strict durability, where a needless failover loses nothing. It outlasts two missed heartbeats,
and a network outage of 1.5 s, after which the probe that began in its last moment still takes 0.5 s to fail."""
MIN_LENIENT_TIMEOUT: Final = timedelta(seconds=2)
"""The shortest failure timeout unless a strict durability is in force: below it, a single slow probe decides. The usual
deadlines of probes and periods of heartbeats are made for it."""


def _field(default: Any, summary: str, option: str = "", *, since: GroupVersion = GroupVersion.V0_4) -> Any:
    """Declare a field with the help of its command-line option, and the option's name if that differs.

    The field can be set from group version `since` on: a leader of an earlier release would ignore it.
    """
    return field(default=default, metadata={"summary": summary, "option": option, "since": since})


@dataclass(frozen=True, slots=True)
class Policy:
    """The effective values of a scope; `registry.proto` explains the fields.

    Attributes:
        sources: The stored policy that sets a field, by the field's name. Other fields have their defaults.
        is_shared_backend: The cluster holds the shared backend of the consensus group, so its mode is `observe`.
        other_group: The session of another group that acts on the cluster, so its mode is `observe`; empty = none.
        has_default_durability: No policy sets a durability or a loss rule, so the cluster is meant to be strict.
            `durability` is None until primacy has tried that on the servers, and has enabled it.
    """

    mode: Mode = _field(Mode.ACT, "What automatic recovery may do.")
    durability: Durability | None = _field(None, "How commits are protected; strict unless this or --loss is set.")
    degrade_after: timedelta | None = _field(None, "If strict: commit without a replica after this long; 0 = never.")
    loss_rule: LossRule = _field(
        LossRule.AVAILABILITY_FIRST, "How much a failover may lose, unless durability is strict.", "loss"
    )
    max_lost_transactions: int | None = _field(None, "Maximum number of lost transactions for `bounded`.", "max-lost")
    fence_required: bool = _field(False, "Promote only after the former primary was fenced.", "fence")
    min_observers: int | None = _field(None, "Number of nodes that must find a primary dead.", "observers")
    without_observers: WithoutObservers | None = _field(None, "What to do if fewer nodes do.", "without")
    failure_timeout: timedelta = _field(_FAILURE_TIMEOUT, "How long a silent primary is waited for.")
    stall_timeout: timedelta = _field(timedelta(seconds=30), "How long a frozen or full disk is waited for.")
    block_period: timedelta = _field(timedelta(hours=1), "Time after a promotion without another automatic one.")
    replica_wait: timedelta = _field(timedelta(seconds=60), "Wait for unreachable replicas that are ahead.")
    rescue_timeout: timedelta = _field(timedelta(seconds=10), "Time to fetch a dead primary's log from its agent.")
    rewind: bool = _field(True, "Let agents cut unacknowledged transactions from a crashed primary's log.")
    prevent_cross_data_center: bool = _field(False, "Never promote a replica in another data centre.")
    prevent_cross_region: bool = _field(False, "Never promote a replica in another region.")
    fail_promotion_on_lag: timedelta | None = _field(None, "Never promote a replica with this lag or more.")
    fail_promotion_if_applier_behind: bool = _field(False, "No failover to a replica with a backlog.")
    promotion_ignore_hosts: tuple[str, ...] = _field((), "Never promote these: networks, wildcards or expressions.")
    lower_replica_version_allowed: bool = _field(False, "Allow a source of a higher series, as 8.4 for 8.0.")
    verify_replication_filters: bool = _field(False, "Refuse a source with filters for a replica without any.")
    co_primary_must_promote_other: bool = _field(True, "Of two co-primaries, promote the other one or none.")
    reasonable_maintenance_lag: timedelta = _field(timedelta(seconds=20), "Maximum lag of a switchover's target.")
    client_drain_timeout: timedelta = _field(timedelta(seconds=1), "Wait of a switchover for open transactions.")
    read_from_primary: bool = _field(True, "Route reads to the primary while no replica is fit for them.")
    move_events: bool = _field(True, "Enable the scheduled events of the old primary on the new one.")
    detach_lost_replicas: bool = _field(True, "Keep lost replicas from connecting to the former primary.")
    recover_read_only_primary: bool = _field(False, "Report a read-only primary, and make it writable.")
    reopen_restarted_primary: bool = _field(True, "Make a primary writable that is read-only after a restart.")
    start_stopped_replication: bool = _field(True, "Start replication that has stopped for a transient reason.")
    repair_intermediates: bool = _field(
        False, "In mode `advise`, still move the replicas of a dead intermediate primary."
    )
    rejoin_automatically: bool = _field(True, "Attach servers that a failover left behind, if nothing is lost by it.")
    rebuild_automatically: bool = _field(False, "Export and replace the data of those that cannot be attached.")
    rebuild_unacknowledged: bool = _field(
        False, "Do so if no client saw their errant commits; on if durability is strict."
    )
    rebuild_by_hook: bool = _field(False, "Copy with the rebuild hook instead of MySQL's clone plugin.")
    verify_drift: bool = _field(True, "Compare the rows of a replica that may have data drift with the primary.")
    verify_interval: timedelta | None = _field(None, "Compare the rows of each replica this often; 0 = never.")
    verify_ignore_tables: tuple[str, ...] = _field((), "Do not compare these tables: DB.TABLE, in which `*` matches.")
    purge_logs_older_than: timedelta | None = _field(
        None, "When a disk runs low, purge unneeded binary logs of this age; 0 = not set."
    )
    max_log_size: int | None = _field(None, "Also purge them when those of a server exceed this size; 0 = no limit.")
    home: str | None = _field(None, "Switch back to this site or server after a failover.", since=GroupVersion.V0_5)
    home_after: timedelta = _field(
        timedelta(minutes=10), "Switch back when the cluster has been healthy for this long.", since=GroupVersion.V0_5
    )
    home_window: str | None = _field(
        None, "Switch back only then, as in 'Mon-Fri 02:00-05:00 UTC'.", since=GroupVersion.V0_5
    )
    next_steps: bool = _field(True, "Let `status` name the next step until the cluster is protected and routed.")

    sources: Mapping[str, pb.Policy] = field(default_factory=dict, compare=False, repr=False)
    is_shared_backend: bool = False
    other_group: str = ""
    has_default_durability: bool = False

    @property
    def awaits_default(self) -> bool:
        """Whether the cluster is not protected yet. A failover then needs another proof that it loses nothing."""
        return self.has_default_durability and self.durability is None

    @property
    def is_strict(self) -> bool:
        return self.durability is not None and self.durability.is_strict

    @property
    def may_degrade(self) -> bool:
        """Whether commits may continue without a replica; `degrade_after` has no effect under a lower durability."""
        return self.is_strict and bool(self.degrade_after)

    @property
    def has_default_delay(self) -> bool:
        """Whether no policy sets `degrade_after` or a durability, so that commits wait only while that may help.

        `degrade_after` is then the failure timeout, and only the upper limit.
        """
        return self.has_default_durability and "degrade_after" not in self.sources

    @property
    def purges_logs(self) -> bool:
        return bool(self.purge_logs_older_than or self.max_log_size)

    @property
    def longest_failure_timeout(self) -> timedelta:
        """The failure timeout that applies while a strict durability is not in force."""
        is_strict_default = self.is_strict and "failure_timeout" not in self.sources
        return _FAILURE_TIMEOUT if is_strict_default else max(self.failure_timeout, MIN_LENIENT_TIMEOUT)

    def as_intended(self) -> Policy:
        """Return the policy that applies once the cluster has the default durability."""
        return _as_strict(replace(self, durability=Durability.STRICT)) if self.awaits_default else self

    def with_durability(self, durability: Durability) -> Policy:
        """Return the policy after an operator has set a durability, which does not inherit the default's delay."""
        delay = None if self.has_default_delay else self.degrade_after
        return replace(self, durability=durability, degrade_after=delay, has_default_durability=False)

    def ignores(self, key: InstanceKey) -> str:
        """Return the item of `promotion_ignore_hosts` that matches an instance; empty if none does."""
        return next((item for item in self.promotion_ignore_hosts if matches_host(item, key)), "")

    def scope_of(self, name: str) -> Scope | None:
        """Return the scope whose policy sets a field; None if it has its default."""
        return Scope.of(self.sources[name]) if name in self.sources else None

    def source_of(self, name: str) -> str:
        """Return where the value of a field comes from, as part of a sentence."""
        if name == "mode" and self.is_shared_backend:
            return "the rule that primacy never changes its own shared backend"
        if name == "mode" and self.other_group:
            return f"the rule that only one group acts: another primacy group has the session of {self.other_group}"
        source = self.sources.get(name)
        return "the default" if source is None else f"the policy of {Scope.of(source)}, set by {author(source.written)}"


DEFAULT_POLICY: Final = Policy()

FIELDS: Final = {declared.name: declared for declared in fields(Policy) if declared.metadata}
"""The fields that operators set, by name."""
SIZES: Final = ("max_log_size",)
"""The fields whose number is a size in bytes."""
TEXTS: Final = ("home", "home_window")
"""The fields that have one text, not a list."""
_COMPANIONS: Final = {"loss_rule": "max_lost_transactions", "min_observers": "without_observers"}
"""A policy that sets the first field also decides the second: `lossless` must not inherit the limit of `bounded`."""
_SHORTEST_TIMEOUTS: Final = {"failure_timeout": timedelta(seconds=1), "stall_timeout": MIN_LENIENT_TIMEOUT}
_MAY_BE_ZERO: Final = (
    "replica_wait",
    "rescue_timeout",
    "client_drain_timeout",
    "verify_interval",
    "degrade_after",
    "purge_logs_older_than",
)
_MAX_CLIENT_DRAIN: Final = timedelta(seconds=5)
"""Applications wait for this long, and the hold of the step that blocks writes must cover it."""
_MAX_OBSERVERS: Final = 7
_MIB: Final = 1 << 20
_MAX_TIMEOUT: Final = timedelta(days=366)

policy_to_proto, _from_proto = mapping(
    Policy,
    pb.Policy,
    names={"sources": "", "is_shared_backend": "", "other_group": "", "has_default_durability": ""},
    without=("fleet", "cluster_id", "cluster", "instance", "expire_time", "permanent", "written", "etag"),
)


def values_of(stored: pb.Policy) -> dict[str, Any]:
    """Return the values that a stored policy decides, by field. Enum values of a later version count as not set."""
    return dict(_decode_values(stored.SerializeToString()))


@lru_cache(maxsize=4096)  # A policy has dozens of fields, and is read again after each change of the registry.
def _decode_values(encoded: bytes) -> dict[str, Any]:
    stored = pb.Policy.FromString(encoded)
    names = {
        descriptor.name
        for descriptor, value in stored.ListFields()
        if descriptor.enum_type is None or value in descriptor.enum_type.values_by_number
    }
    names |= {_COMPANIONS[name] for name in names & _COMPANIONS.keys()}
    policy = _from_proto(stored)
    return {name: getattr(policy, name) for name in FIELDS if name in names}


def require_supported(stored: pb.Policy, group_version: int) -> None:
    """Raise `UpgradeUnfinished` if a policy sets a field that needs a newer group version."""
    for name in values_of(stored):
        FIELDS[name].metadata["since"].require(group_version, f"the policy field `{name}`")
    for pattern in parse_host_patterns(list(stored.promotion_ignore_hosts)):
        if not is_regex(pattern):
            GroupVersion.V0_5.require(group_version, f"the pattern `{pattern}`")


def has_strict_timeout(stored: pb.Policy) -> bool:
    """Return whether a policy sets a failure timeout that only a strict durability allows."""
    return stored.HasField("failure_timeout") and stored.failure_timeout.ToTimedelta() < MIN_LENIENT_TIMEOUT


def stored_policy(**values: Any) -> pb.Policy:
    """Return a policy without a scope that sets only the given fields."""
    stored = policy_to_proto(Policy(**values))
    for name in FIELDS.keys() - values.keys():
        stored.ClearField(name)  # type: ignore[arg-type]  # `mapping` has checked the names.
    return stored


def policy_json(**values: Any) -> dict[str, Any]:
    """Return `stored_policy` in protobuf JSON."""
    return MessageToDict(stored_policy(**values), preserving_proto_field_name=True)


def effective_policy(
    registry: Registry, cluster_id: str, instance: InstanceKey | None = None, defaults: Policy = DEFAULT_POLICY
) -> Policy:
    """Return the policy of an instance, a cluster or the fleet: each field from the narrowest scope that sets it.

    The mode of `defaults` is an upper limit: a node that was started in mode `observe` never acts.
    """
    key = cluster_id, instance if instance and Scope(instance=instance) in registry.policies else None, defaults
    if (policy := registry.effective_policies.get(key)) is None:
        policy = registry.effective_policies[key] = _combine_policies(registry, *key)
    return policy


def _combine_policies(registry: Registry, cluster_id: str, instance: InstanceKey | None, defaults: Policy) -> Policy:
    policies = registry.policies
    values: dict[str, Any] = {}
    sources: dict[str, pb.Policy] = {}
    for scope in reversed(scopes_of(cluster_id, instance)):
        if scope in policies:
            overrides = values_of(policies[scope])
            if "mode" in overrides:  # An operator who sets a cluster to `advise` expects no changes there.
                values.pop("repair_intermediates", None)
                sources.pop("repair_intermediates", None)
            values |= overrides
            sources |= dict.fromkeys(overrides, policies[scope])
    # Consensus replays older entries of its log with their version, and each must keep its outcome.
    if "durability" not in values and registry.group_version >= GroupVersion.V0_4:
        values = _choose_default_values(registry.durability.get(cluster_id), sources) | values
    is_strict = "durability" in values and values["durability"].is_strict
    if is_strict and "durability" in sources:
        sources |= dict.fromkeys(("loss_rule", "max_lost_transactions"), sources["durability"])
    if not is_strict and "failure_timeout" in values:  # The durability may have been lowered since.
        values["failure_timeout"] = max(values["failure_timeout"], MIN_LENIENT_TIMEOUT)
    rank = list(Mode).index
    if "mode" in values and rank(values["mode"]) > rank(defaults.mode):
        del values["mode"], sources["mode"]
    if defaults.mode is not Mode.ACT and values.pop("repair_intermediates", None) is not None:
        del sources["repair_intermediates"]
    policy = replace(defaults, **values, sources=sources) if values else defaults
    return _as_strict(policy) if is_strict else policy


def _choose_default_values(state: pb.DurabilityState | None, sources: Mapping[str, pb.Policy]) -> dict[str, Any]:
    """Return the values for a cluster whose policies set no durability, given its stored semi-sync state.

    An operator who sets a loss rule has declined the default. If primacy has applied it already, the cluster has the
    replaced durability until its servers have those settings again. Otherwise its commits could wait without end.
    """
    if "loss_rule" in sources:
        return values_of(pb.Policy(durability=state.replaced_durability)) if state else {}
    values = {"has_default_durability": True, "loss_rule": LossRule.LOSSLESS, "degrade_after": _STRICT_FAILURE_TIMEOUT}
    return values | ({"durability": Durability.STRICT} if state and state.strict else {})


def _as_strict(policy: Policy) -> Policy:
    """Return a policy with the values that its strict durability implies."""
    timeout_source = policy.sources.get("failure_timeout")
    failure_timeout = timeout_source.failure_timeout.ToTimedelta() if timeout_source else _STRICT_FAILURE_TIMEOUT
    return replace(
        policy,
        loss_rule=LossRule.LOSSLESS,
        max_lost_transactions=None,
        failure_timeout=failure_timeout,
        degrade_after=failure_timeout if policy.has_default_delay else policy.degrade_after,
        # Otherwise the next failover may leave no replica.
        rebuild_unacknowledged=policy.rebuild_unacknowledged or "rebuild_unacknowledged" not in policy.sources,
    )


def invalid_fields(stored: pb.Policy) -> Iterator[tuple[str, str]]:
    """Yield the name of each field whose value is invalid, with the reason."""
    for name, value in values_of(stored).items():
        if name in _SHORTEST_TIMEOUTS and not _SHORTEST_TIMEOUTS[name] <= value <= _MAX_TIMEOUT:
            yield name, f"is not between {value_text(_SHORTEST_TIMEOUTS[name])} and {value_text(_MAX_TIMEOUT)}"
        elif isinstance(value, timedelta) and value <= timedelta() and (value or name not in _MAY_BE_ZERO):
            yield name, "must be longer than 0"
    if stored.client_drain_timeout.ToNanoseconds() / 1e9 > _MAX_CLIENT_DRAIN.total_seconds():
        yield "client_drain_timeout", f"is longer than {value_text(_MAX_CLIENT_DRAIN)}"
    if stored.degrade_after.seconds > _MAX_TIMEOUT.total_seconds():
        yield "degrade_after", f"is longer than {value_text(_MAX_TIMEOUT)}"
    if stored.purge_logs_older_than.seconds > _MAX_TIMEOUT.total_seconds():
        yield "purge_logs_older_than", f"is longer than {value_text(_MAX_TIMEOUT)}"
    if stored.max_log_size and stored.max_log_size < _MIB:
        yield "max_log_size", "is less than 1MiB; a size needs a unit, as in 50GiB"
    if stored.HasField("min_observers") and not 1 <= stored.min_observers <= _MAX_OBSERVERS:
        yield "min_observers", f"is not between 1 and {_MAX_OBSERVERS}"
    if stored.HasField("home") and (not stored.home.strip() or "," in stored.home):
        yield "home", "is not one site or one server"
    if stored.HasField("home_window"):
        try:
            Window.parse(stored.home_window)
        except ValueError as error:
            yield "home_window", str(error)
    for pattern in stored.promotion_ignore_hosts:
        try:
            if not parse_host_patterns([pattern]):
                yield "promotion_ignore_hosts", "has an empty pattern"
        except ValueError as error:
            yield "promotion_ignore_hosts", str(error)


def option_name(name: str) -> str:
    """Return the name of a field on the command line."""
    return FIELDS[name].metadata["option"] or name.replace("_", "-")


def field_text(name: str, value: object) -> str:
    """Return the value of a field as text; unlike `value_text`, also a size with its unit."""
    return exact_size_text(value) if name in SIZES and isinstance(value, int) and value else value_text(value)


def value_text(value: object) -> str:
    """Return the value of a field as text: `on`, `availability-first`, `90 s`, `10 min`."""
    match value:
        case None | ():
            return "not set"
        case bool():
            return "on" if value else "off"
        case enum.Enum():
            return value.name.lower().replace("_", "-")
        case tuple():
            return ",".join(value)
        case timedelta():
            return exact_duration_text(value)
        case _:
            return str(value)


def matches_table(database: str, table: str, patterns: Iterable[str]) -> bool:
    """Return whether a pattern such as `logs.*` names a table. One without a dot names a table of any database."""
    listed = (pattern for text in patterns for pattern in (text, *split_list([text])))
    names = ((f"{database}.{table}" if "." in pattern else table, pattern) for pattern in listed)
    return any(name == pattern or fnmatchcase(name, pattern) for name, pattern in names)

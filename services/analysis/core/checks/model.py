"""An entry of the catalogue, and the input and results of the rules of a preflight.

An unknown value never passes a check: a rule that needs it returns `Undecided`.
"""

import enum
import re
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from copy import replace
from dataclasses import dataclass, field
from datetime import timedelta
from functools import cached_property
from typing import Final, Self

from services.analysis.core.kinds import Claim, Severity
from services.analysis.core.view import Check
from services.shared.mysql.auth_plugins import AuthPlugin
from services.shared.mysql.dialect import Dialect
from services.shared.replication.readiness import Peers, Reason, readiness_of
from services.shared.topology.channel import ReplicationChannel
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.traits import Traits

_TAG: Final = re.compile(r":[a-z_]", re.IGNORECASE)
"""Matches the start of a tag in a GTID set: anything else after a colon is a number."""


class Impact(enum.IntEnum):
    """The effect of a problem on a failover; the numbers are those of `AdviceSeverity`."""

    NOTE = 1
    RISK = 2
    """It can lose data, or delay a failover."""
    BREAKS = 3
    """It breaks a failover."""


@dataclass(frozen=True, slots=True)
class Account:
    """An account on one server.

    Attributes:
        name: `user@host`; empty = unknown.
        grants: Rows of `SHOW GRANTS` for it; None = not read.
    """

    name: str = ""
    grants: tuple[str, ...] | None = None


@dataclass(frozen=True, slots=True)
class PreflightReading:
    """One server, as read for a preflight.

    Attributes:
        instance: The instance from a full probe.
        variables: Global variables by name; None = not read.
        origins: The sources of the values of variables, by name: `compiled`, `persisted`, `dynamic`, …; on MariaDB
            `config`, `sql`, …; None = not read.
        persisted: Persisted values of variables, which apply after a restart (since MySQL 8), by name; None = not read,
            or not supported.
        probes: The account of the probes.
        recoveries: The account of recoveries.
        exempt_accounts: MariaDB: the accounts that `read_only` does not bind, as `user@host`; None = not read.
        auth_plugins: The plugins that its accounts use; None = not read.
        keyless_tables: Some of its tables without a primary or unique key, if it is writable.
        gaps: The reasons for values that were not read, by name.
    """

    instance: Instance
    variables: Mapping[str, str] | None = None
    origins: Mapping[str, str] | None = None
    persisted: Mapping[str, str] | None = None
    probes: Account = field(default_factory=Account)
    recoveries: Account = field(default_factory=Account)
    exempt_accounts: tuple[str, ...] | None = None
    auth_plugins: tuple[AuthPlugin, ...] | None = None
    keyless_tables: tuple[str, ...] = ()
    gaps: Mapping[str, str] = field(default_factory=dict)

    @property
    def key(self) -> InstanceKey:
        """Its endpoint."""
        return self.instance.key


@dataclass(frozen=True)
class ClusterReading:
    """A cluster, as read for a preflight. Rules run once for each server, so facts about all servers are derived here.

    Attributes:
        primary: Its primary; None = there is none, or more than one.
        servers: The servers that could be read, by endpoint.
        replication_user: Replication account that recoveries use for a former primary; empty = none.
        may_degrade: Its policy lets commits continue while no replica acknowledges.
        log_retention: The minimum age of the binary logs that its policy purges; None = it purges none.
    """

    primary: InstanceKey | None
    servers: tuple[PreflightReading, ...]
    replication_user: str = ""
    may_degrade: bool = False
    log_retention: timedelta | None = None

    @cached_property
    def primary_reading(self) -> PreflightReading | None:
        return next((server for server in self.servers if server.key == self.primary), None)

    @cached_property
    def instances(self) -> Sequence[Instance]:
        return [server.instance for server in self.servers]

    @cached_property
    def peers(self) -> Peers:
        return Peers(self.instances)

    @cached_property
    def replicas(self) -> Mapping[InstanceKey, Sequence[Instance]]:
        """The replicas of each source, by endpoint."""
        replicas = defaultdict[InstanceKey, list[Instance]](list)
        for instance in self.instances:
            for source in dict.fromkeys(instance.sources):
                replicas[source].append(instance)
        return dict(replicas)

    @cached_property
    def oldest_version(self) -> tuple[int, ...]:
        """The lowest series of any flavor; empty if no version can be parsed."""
        return min(filter(None, (instance.series for instance in self.instances)), default=())

    @cached_property
    def sites(self) -> Sequence[str]:
        return sorted({instance.data_center for instance in self.instances} - {""})

    @cached_property
    def has_tagged_gtids(self) -> bool:
        return any(map(_TAG.search, {instance.executed_gtid_set for instance in self.instances}))

    @cached_property
    def uses_semi_sync(self) -> bool:
        states = (instance.semi_sync for instance in self.instances)
        return any(state.source_enabled or state.replica_enabled for state in states)


@dataclass(frozen=True, slots=True)
class Fault:
    """A problem that a rule has found on a server.

    Attributes:
        statements: The statements that solve it on that server, in order; empty = no statement does.
        severity: The severity, if it differs from that of the rule.
        variables: The values that solve it, by name.
        needs_restart: They take effect only then.
        channel_timers, super_read_only: As in `ServerFix`.
    """

    problem: str
    statements: tuple[str, ...] = ()
    remedy: str = ""
    severity: Impact | None = None
    variables: Mapping[str, str] = field(default_factory=dict)
    needs_restart: bool = False
    channel_timers: bool = False
    super_read_only: bool = False


@dataclass(frozen=True, slots=True)
class Undecided:
    """A value that a rule needs could not be read; contains the reason, and values that would end the doubt."""

    why: str
    variables: Mapping[str, str] = field(default_factory=dict)


Verdict = Fault | Undecided | None
"""None = no problem, or the rule does not apply to this server."""


@dataclass(frozen=True, slots=True)
class Subject:
    """A server, the cluster around it, and its failed readiness checks."""

    server: PreflightReading
    cluster: ClusterReading
    dialect: Dialect
    reasons: Sequence[Reason]

    @property
    def never_promote(self) -> str:
        """The command that excludes the server from promotions."""
        return f"`primacy server rule set {self.instance.key} must-not`"

    @property
    def enable_gtids(self) -> str:
        """The command that switches the cluster of the server to GTIDs."""
        return f"`primacy cluster enable-gtid {self.cluster.primary or self.instance.key}`"

    @classmethod
    def of(cls, server: PreflightReading, cluster: ClusterReading) -> Self:
        """Return the subject for a server that was read.

        Raises:
            ValueError: Its version is invalid.
        """
        instance = server.instance
        assert instance.flavor is not None
        primary = cluster.primary_reading
        readiness = readiness_of(instance, flavor=primary.instance.flavor if primary else None, peers=cluster.peers)
        return cls(server, cluster, Dialect.for_server(instance.flavor, instance.version), readiness.reasons)

    @property
    def instance(self) -> Instance:
        """The instance from the probe."""
        return self.server.instance

    @property
    def channels(self) -> Sequence[ReplicationChannel]:
        """The replication channels of the server."""
        return self.instance.channels_in_use

    @property
    def traits(self) -> Traits:
        return self.instance.traits

    @property
    def is_primary(self) -> bool:
        """Whether it is the only primary."""
        return self.server.key == self.cluster.primary

    @property
    def is_replica(self) -> bool:
        """Whether it has a source and is not the primary; one of two co-primaries may be both."""
        return bool(self.instance.sources) and not self.is_primary

    @property
    def replicas(self) -> Sequence[Instance]:
        """Its replicas that could be read, by endpoint."""
        return self.cluster.replicas.get(self.server.key, ())

    @property
    def primary(self) -> PreflightReading | None:
        """The reading of the primary, or None."""
        return self.cluster.primary_reading

    def variable(self, *names: str) -> tuple[str, str] | None:
        """Return the name and value of the first of these variables that the server has; None = none, or not read."""
        variables = self.server.variables or {}
        return next(((name, variables[name]) for name in names if name in variables), None)

    def unread(self, what: str) -> Undecided:
        """Return an undecided result with the reason why a value could not be read."""
        return Undecided(self.server.gaps.get(what) or f"{what} could not be read")

    def gap(self, what: str) -> str:
        """Return why the probe could not read a value; empty = it could."""
        gaps = (gap for gap in self.instance.reading.gaps if gap.what == what)
        return next((f"{what}: {gap.problem}" + (f"; {gap.remedy}" if gap.remedy else "") for gap in gaps), "")


@dataclass(frozen=True, slots=True)
class Problem:
    """An entry of the catalogue.

    Attributes:
        code: Its name in all output: `replica-broken`.
        impact: Its effect on a failover, unless a fault has its own; None = a preflight does not list it.
        effect: The same in words.
        judge: Finds it on one server in a preflight, or reports that a value is missing.
        check: Finds it in the readings of a cluster, continuously and in a preflight.
        statements: Returns the statements that solve what `check` has found.
        alarm_delay: The time before it becomes an alarm, because a restart or a switchover may be the cause.
        contradicts: The condition that is false while it lasts.
    """

    code: str = ""
    impact: Impact | None = None
    effect: str = ""
    judge: Callable[[Subject], Verdict] = lambda _: None
    check: Check = lambda _: iter(())
    statements: Callable[[Subject], tuple[str, ...]] = lambda _: ()
    severity: Severity = Severity.INFO
    alarm_delay: timedelta = timedelta()
    contradicts: Claim | None = None

    def breaks(self, effect: str) -> Problem:
        return replace(self, impact=Impact.BREAKS, effect=effect)

    def risks(self, effect: str) -> Problem:
        return replace(self, impact=Impact.RISK, effect=effect)

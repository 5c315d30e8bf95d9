"""What a seed stands for: a cluster, a policy and faults. Pure."""

import enum
import itertools
import random
from collections.abc import Iterator, Mapping
from copy import replace
from dataclasses import dataclass
from typing import Final

from lab import Flavor
from lab.sites import ASYNCHRONOUS, Layout, OptionFile, SemiSync

ROUNDS_PER_CLUSTER: Final = 10

_PAIR: Final = "p@dc1 -> r1@dc2"
_MARIADB: Final = Flavor.MARIADB
_SEMI_SYNC: Final = SemiSync.DEFAULT_TIMEOUT
_STRICT: Final = SemiSync.NO_TIMEOUT
_MANAGED: Final = "--durability strict-cross-site --rebuild-automatically"

LAYOUTS: Final = (
    Layout("managed", stock_channels=True, fleet_policy=_MANAGED),
    Layout("mariadb-managed", flavor=_MARIADB, option_file=OptionFile.ALL_READ_ONLY, fleet_policy=_MANAGED),
    Layout("semi-sync", semi_sync=_SEMI_SYNC, fleet_policy=ASYNCHRONOUS),
    Layout("mariadb-stock", flavor=_MARIADB, stock_channels=True, sync_binlog=0, fleet_policy=ASYNCHRONOUS),
    Layout("strict-privileged", semi_sync=_STRICT, privileged_clients=True, fleet_policy=ASYNCHRONOUS),
    Layout(
        "mariadb-one-file",
        flavor=_MARIADB,
        semi_sync=_SEMI_SYNC,
        option_file=OptionFile.ALL_READ_ONLY,
        fleet_policy=ASYNCHRONOUS,
    ),
    Layout("pair", _PAIR, semi_sync=_SEMI_SYNC, option_file=OptionFile.ALL_READ_ONLY, fleet_policy=ASYNCHRONOUS),
    Layout(
        "mariadb-privileged",
        flavor=_MARIADB,
        option_file=OptionFile.ALL_READ_ONLY,
        privileged_clients=True,
        fleet_policy=ASYNCHRONOUS,
    ),
    Layout(
        "stock",
        semi_sync=_SEMI_SYNC,
        stock_channels=True,
        option_file=OptionFile.ALL_WRITABLE,
        fleet_policy=ASYNCHRONOUS,
    ),
    Layout("mariadb-strict", flavor=_MARIADB, semi_sync=_STRICT, fleet_policy=ASYNCHRONOUS),
    Layout(
        "unsynced-delayed",
        "p@dc1 -> r1@dc2 r2@dc3{delay=2}",
        option_file=OptionFile.ALL_READ_ONLY,
        sync_binlog=0,
        fleet_policy=ASYNCHRONOUS,
    ),
    Layout("mariadb-intermediate", "p@dc1 -> r1@dc1 r2@dc2(r3@dc3)", _MARIADB, _SEMI_SYNC, fleet_policy=ASYNCHRONOUS),
    Layout("co-primaries", co_primary="r1", fleet_policy=ASYNCHRONOUS),
    Layout("mariadb-pair", _PAIR, _MARIADB, option_file=OptionFile.ALL_WRITABLE, fleet_policy=ASYNCHRONOUS),
)

_SOAKED: Final = (
    Layout("three"),
    Layout("pair", _PAIR),
    Layout("async", fleet_policy=ASYNCHRONOUS),
)
SOAK_LAYOUTS: Final = {
    name: replace(layout, name=name, flavor=flavor, option_file=OptionFile.ALL_READ_ONLY, stock_channels=True)
    for flavor, layout in itertools.product(Flavor, _SOAKED)
    for name in [f"{flavor.value}-{layout.name}"]
}
"""The clusters of the soak test. The asynchronous ones are the control: they lose writes, and must fail."""


class Policy(enum.Enum):
    """Options of `primacy policy set`."""

    DEFAULT = "--mode act"
    LOSSLESS = "--mode act --loss lossless"
    BOUNDED = "--mode act --loss bounded --max-lost 20"
    FENCE = "--mode act --loss bounded --max-lost 20 --fence"
    ALL_OBSERVERS = "--mode act --observers 3 --without wait"
    ADVISE = "--mode advise"
    OBSERVE = "--mode observe"

    @property
    def acts(self) -> bool:
        return self not in (Policy.ADVISE, Policy.OBSERVE)


class Action(enum.StrEnum):
    """What happens to a server, to its site, or to nodes.

    The nemesis of real servers and that of the simulator each have a method for the actions that they draw.
    """

    KILL = enum.auto()
    SHUT_DOWN = enum.auto()
    HANG = enum.auto()
    VANISH = enum.auto()
    CUT_SITE = enum.auto()
    BLIP = enum.auto()
    FREEZE_DISK = enum.auto()
    FILL_DISK = enum.auto()
    POWER_CUT = enum.auto()
    KILL_AHEAD = enum.auto()
    KILL_AND_RESTART = enum.auto()
    KILL_IN_TRANSACTION = enum.auto()
    KILL_AT_STATEMENT = enum.auto()
    VANISH_AT_STATEMENT = enum.auto()
    HANG_AT_STATEMENT = enum.auto()
    STALL_LINK = enum.auto()
    CUT_OFF = enum.auto()
    REBOOT = enum.auto()
    RETURN_EMPTY = enum.auto()
    RETURN_FROM_SNAPSHOT = enum.auto()
    RETURN_ELSEWHERE = enum.auto()

    KILL_AGENT = enum.auto()
    HANG_AGENT = enum.auto()
    ISOLATE_AGENT = enum.auto()

    KILL_NODE = enum.auto()
    KILL_SERVICE = enum.auto()
    HANG_SERVICE = enum.auto()
    ISOLATE_NODE = enum.auto()
    HANG_QUORUM = enum.auto()
    PAUSE_NODE = enum.auto()
    SEPARATE_NODE = enum.auto()
    BLIND_NODE = enum.auto()
    EXPIRE_LEASE = enum.auto()
    SET_CLOCK_BACK = enum.auto()
    SET_CLOCK_FORWARD = enum.auto()

    OPEN_TRANSACTION = enum.auto()
    READ_LOCK = enum.auto()
    BACKUP_LOCK = enum.auto()
    BLOCKED_DDL = enum.auto()
    LONG_STATEMENT = enum.auto()
    LARGE_COMMIT = enum.auto()
    FILL_CONNECTIONS = enum.auto()

    SWITCHOVER = enum.auto()
    FAILOVER = enum.auto()
    RELOCATE = enum.auto()
    PROMOTE_BY_SQL = enum.auto()
    ROTATE_RECOVERY_PASSWORD = enum.auto()
    ROTATE_REPLICATION_PASSWORD = enum.auto()
    ADD_REPLICA = enum.auto()
    PURGE_LOGS = enum.auto()
    STOP_REPLICATION = enum.auto()
    RECOVERIES_OFF = enum.auto()
    DOWNTIME = enum.auto()
    RESTART_IN_DOWNTIME = enum.auto()
    PROMOTE_WITHOUT_NODES = enum.auto()
    ROLL = enum.auto()
    DRAIN = enum.auto()
    RETIRE = enum.auto()
    ADD_BLANK = enum.auto()
    MOVE_TO_OTHER_CLUSTER = enum.auto()
    SPLIT = enum.auto()
    SET_READ_ONLY = enum.auto()
    FOLLOW_FORMER_PRIMARY = enum.auto()
    KILL_SOURCE = enum.auto()
    CHANGE_REGION = enum.auto()
    LOSE_REGION = enum.auto()
    PAUSE_CLUSTER = enum.auto()
    MAKE_WRITABLE = enum.auto()
    WRONG_COMMAND = enum.auto()
    CANCEL = enum.auto()
    USE_UP_ATTEMPTS = enum.auto()
    APPLIER_TIMEOUT = enum.auto()
    APPLIER_ERROR = enum.auto()
    RESTART_STOPPED = enum.auto()
    PAUSE_REPLICATION = enum.auto()
    STRAY_WRITE = enum.auto()
    MEND_APPLIER = enum.auto()
    SKIP_TRANSACTION = enum.auto()
    SKIP_BY_SQL = enum.auto()
    DUMP = enum.auto()
    POWER_LOSS = enum.auto()
    DROP_ACCOUNT = enum.auto()
    EXPIRE_CERTIFICATE = enum.auto()
    FILL_RELAY_DISK = enum.auto()
    FLUSH_PRIVILEGES = enum.auto()
    SWITCH_SEMI_SYNC_OFF = enum.auto()
    RESTART_REPLICATION = enum.auto()
    RESTORE_GROUP = enum.auto()
    KILL_SESSIONS = enum.auto()

    @property
    def hits_nodes(self) -> bool:
        return self.endswith(("_node", "_service", "_quorum")) or self.startswith("set_clock")


class Agents(enum.Enum):
    """The hosts that have an agent; the value is the chance of each."""

    NONE = 0.0
    SOME = 0.5
    ALL = 1.0


class Reaction(enum.StrEnum):
    """What those beside a primary do when its site is cut off, because their writes hang."""

    CANCEL_QUERIES = enum.auto()
    STOP_SERVER = enum.auto()


@dataclass(frozen=True, slots=True)
class Fault:
    """An action on the published primary (the leader, for nodes) or, if `secondary`, on a replica (a follower)."""

    action: Action
    secondary: bool = False

    def __str__(self) -> str:
        return f"{self.action}{'(secondary)' if self.secondary else ''}"


@dataclass(frozen=True, slots=True)
class Plan:
    """One round.

    Attributes:
        background: In force before the main fault, and before primacy is asked whether the cluster is healthy.
        overlaps: Each follows within a second, so it may hit a recovery.
        hold_s: Least duration of the faults.
        lasting: The faults stay until primacy had time to react, so that their end cannot hide a missing failover.
        repair: An operator repairs the cluster afterwards; otherwise only if it accepts no writes.
        in_rescue: Follows as soon as the agent of the primary has fenced it.
        linearizable: No write may be lost, and the history of a register must be linearizable.
        reaction: Follows the main fault, which then cuts off the site of the primary.
    """

    seed: int
    fault: Fault
    policy: Policy = Policy.DEFAULT
    background: tuple[Fault, ...] = ()
    overlaps: tuple[Fault, ...] = ()
    hold_s: float = 0.0
    lasting: bool = True
    repair: bool = True
    agents: Agents = Agents.NONE
    in_rescue: Fault | None = None
    linearizable: bool = False
    reaction: Reaction | None = None

    def __str__(self) -> str:
        faults = " + ".join(map(str, filter(None, (*self.background, self.fault, self.reaction, *self.overlaps))))
        rescue = f" + {self.in_rescue} in the rescue" if self.in_rescue else ""
        return f"{faults}{rescue}, policy {self.policy.name.lower()}, agents {self.agents.name.lower()}"

    @property
    def requires_rescue(self) -> bool:
        """Whether no write may be lost, if the cluster was reported as healthy."""
        is_alone = not (self.background or self.overlaps or self.in_rescue)
        ends = self.fault in (Fault(Action.KILL), Fault(Action.KILL_AHEAD), Fault(Action.HANG))
        return self.agents is Agents.ALL and is_alone and ends and self.lasting

    @property
    def requires_failover(self) -> bool:
        """Whether a cluster that was reported as healthy must get a new primary."""
        hits_others = self.in_rescue is not None and not self.in_rescue.action.endswith("_agent")
        if self.fault.secondary or self.overlaps or hits_others or not self.lasting or not self.policy.acts:
            return False
        # A node in a site that is cut off cannot confirm the failure.
        silent = self.fault.action in (Action.HANG, Action.VANISH, Action.CUT_SITE, Action.FREEZE_DISK)
        return self.fault.action in (Action.KILL, Action.SHUT_DOWN) or (
            silent and self.policy is not Policy.ALL_OBSERVERS
        )

    def may_hide_loss(self, servers_in_site: int) -> bool:
        """Return whether policy may refuse the failover: a replica in the same site may have acknowledged commits."""
        limits_loss = self.policy in (Policy.LOSSLESS, Policy.BOUNDED, Policy.FENCE)
        return limits_loss and self.fault.action is Action.CUT_SITE and servers_in_site > 1

    @property
    def forbids_failover(self) -> bool:
        """Whether nothing in the round justifies an automatic promotion."""
        harmless = self.fault.action in (Action.BLIP, Action.READ_LOCK, Action.SWITCHOVER)
        return not self.overlaps and (harmless or self.fault == Fault(Action.KILL, secondary=True))


ONLY_SIMULATED: Final = frozenset(
    {
        Action.KILL_IN_TRANSACTION,
        Action.LARGE_COMMIT,
        Action.SET_CLOCK_BACK,
        Action.SET_CLOCK_FORWARD,
        Action.USE_UP_ATTEMPTS,
        Action.APPLIER_TIMEOUT,
        Action.APPLIER_ERROR,
        Action.RESTART_STOPPED,
        Action.PAUSE_REPLICATION,
        Action.STRAY_WRITE,
        Action.MEND_APPLIER,
        Action.SKIP_TRANSACTION,
        Action.SKIP_BY_SQL,
        Action.DUMP,
        Action.POWER_LOSS,
        Action.DROP_ACCOUNT,
        Action.EXPIRE_CERTIFICATE,
        Action.FILL_RELAY_DISK,
        Action.FLUSH_PRIVILEGES,
        Action.SWITCH_SEMI_SYNC_OFF,
        Action.RESTART_REPLICATION,
        Action.RESTORE_GROUP,
        Action.KILL_SESSIONS,
        Action.STALL_LINK,
        Action.RETURN_EMPTY,
        Action.RETURN_FROM_SNAPSHOT,
        Action.RETURN_ELSEWHERE,
        Action.RECOVERIES_OFF,
        Action.DOWNTIME,
        Action.RESTART_IN_DOWNTIME,
        Action.PROMOTE_WITHOUT_NODES,
        Action.ROLL,
        Action.DRAIN,
        Action.RETIRE,
        Action.ADD_BLANK,
        Action.SET_READ_ONLY,
        Action.FOLLOW_FORMER_PRIMARY,
        Action.KILL_SOURCE,
        Action.MOVE_TO_OTHER_CLUSTER,
        Action.SPLIT,
        Action.CHANGE_REGION,
        Action.LOSE_REGION,
        Action.PAUSE_NODE,
        Action.SEPARATE_NODE,
        Action.BLIND_NODE,
        Action.KILL_AT_STATEMENT,
        Action.VANISH_AT_STATEMENT,
        Action.PAUSE_CLUSTER,
        Action.MAKE_WRITABLE,
        Action.WRONG_COMMAND,
        Action.HANG_AT_STATEMENT,
        Action.CUT_OFF,
        Action.REBOOT,
        Action.EXPIRE_LEASE,
        Action.CANCEL,
    }
)
"""Actions that no round on real servers has."""
POLICIES: Final = dict.fromkeys(Policy, 1) | {Policy.DEFAULT: 14, Policy.LOSSLESS: 3}
_MAIN: Final = {
    Fault(Action.KILL): 9,
    Fault(Action.SHUT_DOWN): 2,
    Fault(Action.HANG): 2,
    Fault(Action.VANISH): 2,
    Fault(Action.CUT_SITE): 4,
    Fault(Action.BLIP): 4,
    Fault(Action.FREEZE_DISK): 1,
    Fault(Action.FILL_DISK): 1,
    Fault(Action.POWER_CUT): 2,
    Fault(Action.READ_LOCK): 1,
    Fault(Action.FILL_CONNECTIONS): 1,
    Fault(Action.SWITCHOVER, secondary=True): 4,
    Fault(Action.FAILOVER): 2,
    Fault(Action.PROMOTE_BY_SQL, secondary=True): 2,
    Fault(Action.KILL, secondary=True): 1,
    Fault(Action.CUT_SITE, secondary=True): 1,
    Fault(Action.FREEZE_DISK, secondary=True): 1,
}
_BACKGROUND: Final = (
    Fault(Action.OPEN_TRANSACTION, secondary=True),
    Fault(Action.READ_LOCK, secondary=True),
    Fault(Action.BACKUP_LOCK, secondary=True),
    Fault(Action.BLOCKED_DDL, secondary=True),
    Fault(Action.LONG_STATEMENT, secondary=True),
    Fault(Action.STOP_REPLICATION, secondary=True),
    Fault(Action.PURGE_LOGS, secondary=True),
    Fault(Action.OPEN_TRANSACTION),
    Fault(Action.PURGE_LOGS),
    Fault(Action.ADD_REPLICA),
    Fault(Action.ROTATE_RECOVERY_PASSWORD),
    Fault(Action.ROTATE_REPLICATION_PASSWORD),
)
_OVERLAPS: Final = (
    Fault(Action.KILL),
    Fault(Action.KILL, secondary=True),
    Fault(Action.VANISH, secondary=True),
    Fault(Action.KILL_NODE),
    Fault(Action.KILL_NODE, secondary=True),
    Fault(Action.KILL_SERVICE),
    Fault(Action.HANG_SERVICE),
    Fault(Action.ISOLATE_NODE),
    Fault(Action.HANG_QUORUM),
    Fault(Action.FAILOVER),
    Fault(Action.SWITCHOVER, secondary=True),
    Fault(Action.RELOCATE, secondary=True),
)
_OF_AGENTS: Final = (Fault(Action.KILL_AGENT), Fault(Action.HANG_AGENT), Fault(Action.ISOLATE_AGENT))
_IN_RESCUE: Final = (*_OF_AGENTS, *_OF_AGENTS, Fault(Action.KILL_NODE), Fault(Action.KILL, secondary=True))
_ALWAYS_SHORT: Final = (Action.BLIP, Action.POWER_CUT, Action.READ_LOCK, Action.FILL_CONNECTIONS)
_SOAK_MAIN: Final = {
    Fault(Action.CUT_SITE): 4,
    Fault(Action.CUT_SITE, secondary=True): 2,
    Fault(Action.KILL): 2,
    Fault(Action.KILL, secondary=True): 1,
    Fault(Action.HANG): 1,
    Fault(Action.VANISH): 1,
    Fault(Action.SWITCHOVER, secondary=True): 2,
}
_SOAK_OVERLAPS: Final = (Fault(Action.ISOLATE_NODE), Fault(Action.HANG_SERVICE), Fault(Action.KILL))
"""No service is killed, because a restart would hide the growth of its memory."""
BEYOND_SEMI_SYNC_TIMEOUT_S: Final = 12.0


def draw(seed: int) -> Plan:
    """Return the round of a seed."""
    chance = random.Random(seed)
    fault = weighted(chance, _MAIN)
    alone = fault.action in (Action.BLIP, Action.POWER_CUT, Action.PROMOTE_BY_SQL)
    lasting = fault.action not in _ALWAYS_SHORT and chance.random() < 0.85
    # A blip ends a second before the default failure timeout, which is shorter under a strict durability.
    longest_blip_s = 2 if layout_of(seed).fleet_policy == _MANAGED else 5
    hold_s = chance.uniform(1, longest_blip_s) if fault.action is Action.BLIP else chance.uniform(0.1, 1.5)
    if lasting and fault == Fault(Action.CUT_SITE) and layout_of(seed).semi_sync is _SEMI_SYNC:
        hold_s = BEYOND_SEMI_SYNC_TIMEOUT_S
    return Plan(
        seed,
        fault,
        policy=weighted(chance, POLICIES),
        background=tuple(chance.sample(_BACKGROUND, weighted(chance, {0: 5, 1: 4, 2: 1}))),
        overlaps=() if alone else tuple(chance.sample(_OVERLAPS, weighted(chance, {0: 7, 1: 2, 2: 1}))),
        hold_s=hold_s,
        lasting=lasting,
        repair=chance.random() < 0.85,
    )


def draw_soak(seed: int, *, agents: bool) -> Plan:
    """Return the round of a seed in the soak test; about half of the faults outlast a pair's `--degrade-after`."""
    chance = random.Random(f"soak {seed}")
    plan = Plan(
        seed,
        weighted(chance, _SOAK_MAIN),
        overlaps=tuple(chance.sample(_SOAK_OVERLAPS, weighted(chance, {0: 3, 1: 1}))),
        hold_s=chance.uniform(1, 12),
        agents=weighted(chance, {Agents.ALL: 3, Agents.NONE: 1}) if agents else Agents.NONE,
        linearizable=True,
    )
    if plan.fault == Fault(Action.CUT_SITE) and plan.agents is Agents.ALL:
        return replace(plan, reaction=chance.choice((None, *Reaction)))
    return plan


def with_agents(plan: Plan) -> Plan:
    """Return a round with agents on all, some or no hosts, and with faults that concern them."""
    chance = random.Random(f"agents {plan.seed}")
    plan = replace(plan, agents=weighted(chance, {Agents.ALL: 6, Agents.SOME: 3, Agents.NONE: 1}))
    if plan.agents is Agents.NONE:
        return plan
    if plan.fault == Fault(Action.KILL) or (
        plan.fault.action in (Action.SWITCHOVER, Action.CUT_SITE) and chance.random() < 0.4
    ):
        action = weighted(chance, {Action.KILL: 2, Action.KILL_AHEAD: 6, Action.KILL_AND_RESTART: 2})
        plan = replace(plan, fault=Fault(action), hold_s=chance.uniform(0.1, 1.5))
    if plan.fault in (Fault(Action.KILL_AHEAD), Fault(Action.HANG)) and plan.lasting and chance.random() < 0.6:
        return replace(plan, in_rescue=chance.choice(_IN_RESCUE))
    if chance.random() < 0.25:  # Not an overlap: an agent must never prevent a failover, nor cause one.
        return replace(plan, background=(*plan.background, chance.choice(_OF_AGENTS)))
    return plan


def layout_of(seed: int) -> Layout:
    return LAYOUTS[seed // ROUNDS_PER_CLUSTER % len(LAYOUTS)]


def series(seeds: range, *, agents: bool) -> Iterator[tuple[Layout, list[Plan]]]:
    """Yield the rounds of seeds, grouped by the cluster that they share."""
    for layout, group in itertools.groupby(seeds, layout_of):
        yield layout, [with_agents(draw(seed)) if agents else draw(seed) for seed in group]


def weighted[T](chance: random.Random, weights: Mapping[T, int]) -> T:
    return chance.choices(list(weights), list(weights.values()))[0]

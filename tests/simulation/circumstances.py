"""The circumstances in which a rule of the product decides something, and which free draws meet too seldom. Pure.

A rule that is never put to the test can be broken without effect. Each entry therefore sets up the case for which one
guard, proof, fence or gate exists, and states no expectation: the checker judges it like any other round. The seeds of
a family take turns among its entries, and draw the times and everything that an entry leaves open.
"""

import enum
from collections.abc import Mapping
from dataclasses import dataclass
from math import inf
from typing import Final, NamedTuple

from lab.sites import OptionFile, SemiSync
from services.shared.topology.server import Flavor
from tests.faults.plan import Action, Agents, Policy


class Moment(enum.Enum):
    """A statement of primacy, at which a fault can begin or end."""

    FENCE = enum.auto()
    """The first that refuses writes on a writable server."""
    LATE_IN_FENCE = enum.auto()
    DEMOTION = enum.auto()
    """The one that gives the primary a channel, early in a switchover."""
    CLIENT_DRAIN = enum.auto()
    FREEZE = enum.auto()
    RESCUE = enum.auto()
    PROMOTION = enum.auto()
    """The one that makes a replica writable."""
    REPOINT = enum.auto()
    DEGRADATION = enum.auto()
    """The one that ends the wait of a strict primary."""
    END_OF_DEGRADATION = enum.auto()
    """The one that enables it again."""


class Protection(enum.Enum):
    """What commits wait for: by the option files, or by the options of a policy."""

    NONE = SemiSync.OFF, ""
    TIMEOUT = SemiSync.DEFAULT_TIMEOUT, ""
    NO_TIMEOUT = SemiSync.NO_TIMEOUT, ""
    STRICT = SemiSync.OFF, "--durability strict"
    CROSS_SITE = SemiSync.OFF, "--durability strict-cross-site"
    DEGRADING = SemiSync.OFF, "--durability strict --degrade-after 3s"


class Step(NamedTuple):
    """An `Event` before its times are drawn. It hits the primary or the leader, unless it has a `replica`."""

    pause_s: float
    action: Action
    replica: str = ""
    hold_s: float | None = None
    begins_at: Moment | None = None
    ends_at: Moment | None = None


_PAIR: Final = "p@dc1 -> r1@dc2"
_INTERMEDIATE: Final = "p@dc1 -> r1@dc1 r2@dc2(r3@dc3)"
_DELAYED: Final = "p@dc1 -> r1@dc2 r2@dc3{delay=3600}"
_ASYNC: Final = (Protection.NONE,)
_WAITING: Final = (Protection.NO_TIMEOUT, Protection.STRICT)
_SEMI_SYNC: Final = (Protection.TIMEOUT, *_WAITING)
_UNMANAGED: Final = (Protection.TIMEOUT, Protection.NO_TIMEOUT)
_ANY_RULE: Final = (Policy.DEFAULT, Policy.DEFAULT, Policy.LOSSLESS)
_SOON: Final = "--failure-timeout 3s"
"""A round costs in proportion to its virtual time."""


@dataclass(frozen=True, slots=True)
class Circumstance:
    """What a `Scenario` needs. One element of each tuple is drawn; None leaves a field to the seed.

    Attributes:
        options: Further options of `primacy policy set`.
        last_pause_s: Its least value; it also covers each `hold_s`.
        max_lost: The bound if `Policy.BOUNDED` is drawn; 0 = its own.
        rebuilds: Diverged servers are rebuilt automatically.
    """

    steps: tuple[Step, ...]
    topology: str = "p@dc1 -> r1@dc2 r2@dc3"
    protections: tuple[Protection, ...] = (Protection.NONE, Protection.NONE, *_SEMI_SYNC)
    policies: tuple[Policy, ...] = (Policy.DEFAULT,)
    options: str = ""
    last_pause_s: float = 2.0
    flavor: Flavor | None = None
    option_file: OptionFile | None = None
    agents: Agents = Agents.NONE
    privileged_clients: bool | None = None
    stock_channels: bool = False
    sync_binlog: int = 1
    filtered: tuple[str, ...] = ()
    has_bursts: bool = True
    flaps: bool = True
    rebuilds: bool = True
    brake: int = 0
    max_lost: int = 0


_KILL: Final = Step(1, Action.KILL)
_KILL_NOW: Final = Step(0.01, Action.KILL)
_SHORT_KILL: Final = Step(1, Action.KILL, hold_s=1)
_LONG_KILL: Final = Step(1, Action.KILL, hold_s=15)
_SWITCHOVER: Final = Step(0.1, Action.SWITCHOVER, "r1")
_FAILOVER: Final = Step(0.1, Action.FAILOVER)
_SLOW_APPLIER: Final = Step(1, Action.LONG_STATEMENT, "r1")

FENCES: Final[Mapping[str, Circumstance]] = {
    "commits wait on a primary that is cut off, until it returns": Circumstance(
        (Step(1, Action.CUT_OFF, hold_s=8),), protections=_WAITING, options=_SOON, privileged_clients=False
    ),
    "the same with privileged clients": Circumstance(
        (Step(1, Action.CUT_OFF, hold_s=8),), protections=_WAITING, options=_SOON, privileged_clients=True
    ),
    "commits wait on a primary that an operator replaces": Circumstance(
        (Step(1, Action.STALL_LINK, "r1", 2), Step(0, Action.STALL_LINK, "r2", 2), Step(0.7, Action.FAILOVER)),
        protections=(Protection.STRICT,),
    ),
    "the primary hangs in a required fence": Circumstance(
        (Step(1, Action.HANG_AT_STATEMENT, hold_s=5, begins_at=Moment.FENCE), _FAILOVER), options="--fence"
    ),
    "the candidate vanishes in its promotion": Circumstance(
        (Step(1, Action.VANISH_AT_STATEMENT, hold_s=13, begins_at=Moment.PROMOTION), _KILL_NOW),
        protections=(Protection.NONE, Protection.TIMEOUT),
        options="--replica-wait 0s",
    ),
    "the disk of the primary stalls": Circumstance(
        (Step(1, Action.FREEZE_DISK, hold_s=11),), policies=_ANY_RULE, options="--stall-timeout 4s"
    ),
    "the primary returns at the freeze": Circumstance(
        (Step(1, Action.CUT_OFF, ends_at=Moment.FREEZE),), options=_SOON, last_pause_s=8
    ),
    "the primary starts writable during a long failover": Circumstance(
        (_SLOW_APPLIER, Step(1, Action.KILL, hold_s=2)), _PAIR, _ASYNC, option_file=OptionFile.PER_ROLE, last_pause_s=6
    ),
    "the target of a switchover vanishes in its promotion": Circumstance(
        (Step(1, Action.VANISH_AT_STATEMENT, hold_s=13, begins_at=Moment.PROMOTION), _SWITCHOVER)
    ),
    "the candidate dies in its promotion": Circumstance(
        (Step(1, Action.KILL_AT_STATEMENT, hold_s=3, begins_at=Moment.PROMOTION), _KILL_NOW), policies=_ANY_RULE
    ),
    "the primary returns at the promotion": Circumstance(
        (Step(1, Action.CUT_OFF, ends_at=Moment.PROMOTION),), options=_SOON, last_pause_s=8, flaps=False
    ),
    "the primary vanishes late in its fence": Circumstance(
        (Step(1, Action.VANISH_AT_STATEMENT, hold_s=8, begins_at=Moment.LATE_IN_FENCE), _FAILOVER),
        flavor=Flavor.MYSQL,
        protections=_SEMI_SYNC,
        policies=_ANY_RULE,
    ),
    "only its agent can fence a hung primary": Circumstance(
        (Step(1, Action.HANG),), options=f"--fence {_SOON}", agents=Agents.ALL, last_pause_s=7
    ),
    "the agent hangs, and a fence is required": Circumstance(
        (Step(1, Action.HANG_AGENT, hold_s=7), Step(0.1, Action.KILL)), options="--fence", agents=Agents.ALL
    ),
    "a replica is writable when the primary dies": Circumstance(
        (Step(1, Action.MAKE_WRITABLE), Step(0.7, Action.KILL)), has_bursts=False
    ),
    "an operator lifts the fence of a diverged server": Circumstance(
        (Step(1, Action.KILL_AHEAD, hold_s=1), Step(5, Action.MAKE_WRITABLE)),
        protections=_ASYNC,
        last_pause_s=10,
        rebuilds=False,
    ),
    "a restart lifts the fence of a diverged server": Circumstance(
        (Step(1, Action.KILL_AHEAD, hold_s=1), Step(6, Action.KILL, "p", 0.5)),
        protections=_ASYNC,
        option_file=OptionFile.PER_ROLE,
        last_pause_s=10,
        rebuilds=False,
    ),
}

PROOFS: Final[Mapping[str, Circumstance]] = {
    "the only replica restarts, and loses what it has acknowledged": Circumstance(
        (_SLOW_APPLIER, Step(0.8, Action.VANISH), Step(0.3, Action.REBOOT, "r1", 0.3)),
        _PAIR,
        (Protection.NO_TIMEOUT,),
        options=_SOON,
        last_pause_s=7,
        has_bursts=False,
    ),
    "the only acknowledger restarts, and loses what it has acknowledged": Circumstance(
        (
            _SLOW_APPLIER,
            Step(0, Action.STALL_LINK, "r2", 1),
            Step(0.8, Action.VANISH),
            Step(0.3, Action.REBOOT, "r1", 0.3),
        ),
        protections=_WAITING,
        policies=_ANY_RULE,
        options=_SOON,
        last_pause_s=7,
        has_bursts=False,
    ),
    "the only acknowledger dies with the primary": Circumstance(
        (Step(1, Action.STALL_LINK, "r2", 1), Step(0.7, Action.KILL, "r1", 3), _KILL_NOW),
        protections=_SEMI_SYNC,
        policies=(*_ANY_RULE, Policy.BOUNDED),
        has_bursts=False,
    ),
    "a primary that is cut off outlasts its semi-sync timeout": Circumstance(
        (Step(1, Action.CUT_OFF, hold_s=15),),
        protections=(Protection.TIMEOUT,),
        options=_SOON,
        flavor=Flavor.MYSQL,
    ),
    "the primary returns without its last commits": Circumstance(
        (Step(1, Action.STALL_LINK, "r2", 1), Step(0, Action.STALL_LINK, "r1", 1), Step(0.6, Action.REBOOT, "", 0.3)),
        protections=_ASYNC,
        option_file=OptionFile.ALL_READ_ONLY,
        sync_binlog=0,
        last_pause_s=4,
    ),
    "the agent returns with a binary log that was not flushed": Circumstance(
        (Step(1, Action.REBOOT, hold_s=6),), protections=_ASYNC, agents=Agents.ALL, sync_binlog=0
    ),
    "an asynchronous primary dies under a limit": Circumstance(
        (_KILL,), protections=_ASYNC, policies=(Policy.LOSSLESS, Policy.BOUNDED), max_lost=1
    ),
    "the agent dies in the rescue": Circumstance(
        (Step(1, Action.KILL_AGENT, hold_s=4, begins_at=Moment.RESCUE), Step(0.01, Action.KILL_AHEAD)),
        protections=_ASYNC,
        policies=_ANY_RULE,
        agents=Agents.ALL,
    ),
    "the only candidate has a filter": Circumstance((_KILL,), _PAIR, _UNMANAGED, filtered=("r1",)),
    "semi-sync has timed out before the primary dies": Circumstance(
        (Step(0.5, Action.STALL_LINK, "r1", 13), Step(12.5, Action.KILL)),
        _PAIR,
        (Protection.TIMEOUT,),
        flavor=Flavor.MYSQL,
    ),
    "a delayed replica keeps more than the limit": Circumstance(
        (Step(1, Action.STALL_LINK, "r1", 2), Step(1.8, Action.KILL)),
        _DELAYED,
        _UNMANAGED,
        (Policy.BOUNDED,),
        max_lost=2,
        flavor=Flavor.MARIADB,
        has_bursts=False,
    ),
    "the primary is shut down while commits wait": Circumstance(
        (Step(1, Action.SHUT_DOWN, hold_s=2),), protections=_SEMI_SYNC
    ),
    "a replica is stopped, and the other dies with the primary": Circumstance(
        (Step(1, Action.STOP_REPLICATION, "r2"), Step(0.7, Action.KILL, "r1", 3), _KILL_NOW),
        protections=_SEMI_SYNC,
        policies=_ANY_RULE,
        has_bursts=False,
    ),
    "a primary with a short semi-sync timeout is cut off under a limit": Circumstance(
        (Step(1, Action.CUT_OFF, hold_s=7),),
        protections=(Protection.TIMEOUT,),
        policies=(Policy.LOSSLESS, Policy.BOUNDED),
        options=_SOON,
    ),
    "the policy rebuilds only what no client saw committed": Circumstance(
        (Step(1, Action.KILL_AHEAD, hold_s=1),),
        protections=(*_ASYNC, *_WAITING),
        options="--rebuild-unacknowledged",
        rebuilds=False,
    ),
}

_R1_IS_AHEAD: Final = Step(1.5, Action.STALL_LINK, "r2", 4.3)

CATCH_UPS: Final[Mapping[str, Circumstance]] = {
    "the replica that is ahead executes a long statement": Circumstance(
        (_SLOW_APPLIER, Step(0, Action.STALL_LINK, "r2", 1.6), _LONG_KILL), protections=(*_ASYNC, Protection.TIMEOUT)
    ),
    "the replica that is ahead dies with the primary": Circumstance(
        (_R1_IS_AHEAD, Step(4, Action.KILL, "r1", 4), _KILL_NOW), protections=_ASYNC, has_bursts=False
    ),
    "all die, and the replica that is behind returns first": Circumstance(
        (_R1_IS_AHEAD, Step(4, Action.KILL, "r1", 15), Step(0.01, Action.KILL, "r2", 8), _KILL_NOW),
        protections=_ASYNC,
        options="--replica-wait 10s",
        has_bursts=False,
    ),
    "the replica that is ahead has a locked table": Circumstance(
        (Step(1, Action.BLOCKED_DDL, "r1", 5), Step(0, Action.STALL_LINK, "r2", 1.6), _KILL)
    ),
    "the replica that is ahead must not be promoted": Circumstance(
        (Step(1, Action.STALL_LINK, "r2", 1.6), _KILL), options="--promotion-ignore-hosts r1"
    ),
    "the target of a switchover stops receiving": Circumstance(
        (Step(1, Action.STALL_LINK, "r1", 7, Moment.CLIENT_DRAIN), _SWITCHOVER),
        protections=(*_ASYNC, Protection.TIMEOUT),
    ),
    "the replica that is ahead never returns": Circumstance(
        (_R1_IS_AHEAD, Step(4, Action.KILL, "r1", inf), _KILL_NOW),
        protections=_ASYNC,
        options="--replica-wait 5s",
        last_pause_s=7,
        stock_channels=True,
        has_bursts=False,
    ),
    "the replica that is ahead is delayed": Circumstance(
        (Step(1, Action.STALL_LINK, "r1", 1.6), _KILL), _DELAYED, policies=_ANY_RULE
    ),
    "only the replica of a dead replica is ahead": Circumstance(
        (Step(1, Action.STALL_LINK, "r1", 1.5), Step(1.2, Action.KILL, "r2", 5), _KILL_NOW),
        _INTERMEDIATE,
        _ASYNC,
        has_bursts=False,
    ),
    "the only replica executes a long statement": Circumstance((_SLOW_APPLIER, _LONG_KILL), _PAIR),
}

_CANCEL: Final = (_SLOW_APPLIER, Step(1, Action.KILL, hold_s=8), Step(1.5, Action.CANCEL))
_READ_ONLY: Final = Step(1, Action.SET_READ_ONLY)
_RESTART_STOPPED: Final = Step(7, Action.RESTART_STOPPED, "r2", 1)
"""Its pause is longer than a poll interval: primacy cannot know of a stop that no probe has seen."""

GATES: Final[Mapping[str, Circumstance]] = {
    "downtime": Circumstance((Step(1, Action.DOWNTIME, hold_s=6), Step(2, Action.KILL))),
    "an operator cancels the failover, and the primary returns": Circumstance(
        _CANCEL, _PAIR, _ASYNC, option_file=OptionFile.ALL_READ_ONLY
    ),
    "the hold": Circumstance((_SHORT_KILL, Step(6, Action.KILL)), flaps=False, last_pause_s=4),
    "too few observers": Circumstance(
        (Step(0, Action.KILL_NODE, "any"), Step(7, Action.KILL)), policies=(Policy.ALL_OBSERVERS,), last_pause_s=4
    ),
    "the off switch": Circumstance((Step(1, Action.RECOVERIES_OFF, hold_s=6), Step(2, Action.KILL))),
    "the pause": Circumstance((Step(1, Action.PAUSE_CLUSTER, hold_s=6), Step(2, Action.KILL))),
    "a mode that changes nothing": Circumstance((_KILL,), policies=(Policy.ADVISE, Policy.OBSERVE), last_pause_s=4),
    "the brake": Circumstance((_SHORT_KILL, Step(6, Action.KILL)), brake=1, last_pause_s=4),
    "the last failover before the brake": Circumstance((_SHORT_KILL, Step(7, Action.KILL)), brake=2),
    "a failed attempt": Circumstance(
        (Step(1, Action.KILL_AT_STATEMENT, hold_s=0.2, begins_at=Moment.FREEZE), _KILL_NOW),
        _PAIR,
        _ASYNC,
        last_pause_s=7,
        flaps=False,
    ),
    "the leader alone misses the primary": Circumstance(
        (Step(1, Action.BLIND_NODE, hold_s=9), Step(5, Action.BLIP)), last_pause_s=4
    ),
    "short failures": Circumstance((Step(1, Action.BLIP), Step(5, Action.FREEZE_DISK, hold_s=9))),
    "a long failure timeout": Circumstance((Step(3, Action.VANISH, hold_s=10),), options="--failure-timeout 20s"),
    "no promotion in another site": Circumstance((_KILL,), options="--prevent-cross-data-center", last_pause_s=4),
    "the primary is made read-only twice": Circumstance(
        (_READ_ONLY, Step(8, Action.SET_READ_ONLY)), options="--recover-read-only-primary", flaps=False, last_pause_s=8
    ),
    "no automatic rejoin": Circumstance(
        (_SHORT_KILL,), protections=_ASYNC, options="--no-rejoin-automatically", has_bursts=False
    ),
    "no automatic reopening": Circumstance(
        (Step(1, Action.RESTART_IN_DOWNTIME, hold_s=1),),
        options="--no-reopen-restarted-primary",
        option_file=OptionFile.ALL_READ_ONLY,
    ),
    "the hold outlasts a loss": Circumstance(
        (Step(1, Action.KILL_AHEAD, hold_s=1), Step(85, Action.KILL)), _PAIR, _ASYNC, flaps=False
    ),
    "replication stops for passing reasons": Circumstance(
        (Step(1, Action.APPLIER_TIMEOUT, "r1"), Step(0.3, Action.USE_UP_ATTEMPTS, "r2"))
    ),
    "both replicas restart without their threads, and an operator had stopped one": Circumstance(
        (Step(1, Action.STOP_REPLICATION, "r2"), _RESTART_STOPPED, Step(0.1, Action.RESTART_STOPPED, "r1", 1))
    ),
    "a restart erases an error about data": Circumstance((Step(1, Action.APPLIER_ERROR, "r2"), _RESTART_STOPPED)),
    "replication stops in a pause": Circumstance(
        (
            Step(0, Action.PAUSE_CLUSTER, hold_s=9),
            Step(1, Action.APPLIER_TIMEOUT, "r1"),
            Step(0, Action.RESTART_STOPPED, "r2", 1),
        ),
        option_file=OptionFile.ALL_READ_ONLY,
    ),
}


def _at(action: Action, moment: Moment | None, cause: Step, hold_s: float) -> Circumstance:
    return Circumstance((Step(1, action, hold_s=hold_s, begins_at=moment), cause), last_pause_s=hold_s + 1)


LEASES: Final[Mapping[str, Circumstance]] = {
    "the leader is paused at a promotion": _at(Action.PAUSE_NODE, Moment.PROMOTION, _KILL_NOW, 6),
    "the lease expires in a re-point": _at(Action.EXPIRE_LEASE, Moment.REPOINT, _KILL_NOW, 4),
    "the leader is paused in a switchover": _at(Action.PAUSE_NODE, None, _SWITCHOVER, 6),
    "the lease expires in a switchover": _at(Action.EXPIRE_LEASE, Moment.FENCE, _SWITCHOVER, 4),
    "a server dies at a statement of a failover": _at(Action.KILL_AT_STATEMENT, None, _KILL_NOW, 3),
    "the leader is paused at a fence": _at(Action.PAUSE_NODE, Moment.FENCE, _FAILOVER, 6),
    "the lease expires at a promotion": _at(Action.EXPIRE_LEASE, Moment.PROMOTION, _KILL_NOW, 4),
    "a server vanishes at a statement of a switchover": _at(Action.VANISH_AT_STATEMENT, None, _SWITCHOVER, 12),
    "the leader is cut off in a client drain": _at(Action.SEPARATE_NODE, Moment.CLIENT_DRAIN, _SWITCHOVER, 5),
    "a server dies at a statement of a switchover": _at(Action.KILL_AT_STATEMENT, None, _SWITCHOVER, 3),
}

_DRAIN: Final = Step(3, Action.DRAIN, "r1", 4)

DRAINS: Final[Mapping[str, Circumstance]] = {
    "the only acknowledger": Circumstance((_DRAIN,), _PAIR, _WAITING),
    "both acknowledgers": Circumstance((_DRAIN, Step(0.5, Action.DRAIN, "r2", 4)), protections=_WAITING),
    "a replica with a replica": Circumstance((Step(3, Action.DRAIN, "r2", 4),), _INTERMEDIATE),
    "the only acknowledger in another site": Circumstance(
        (Step(3, Action.DRAIN, "r2", 4),), "p@dc1 -> r1@dc1 r2@dc2", (Protection.CROSS_SITE,)
    ),
    "the primary of a pair": Circumstance((Step(3, Action.DRAIN, hold_s=4),), _PAIR, _WAITING),
    "an acknowledger, while the other is down": Circumstance(
        (Step(0, Action.KILL, "r2", 12), Step(7.5, Action.DRAIN, "r1", 1)), protections=_WAITING
    ),
    "the primary": Circumstance((Step(3, Action.DRAIN, hold_s=4),)),
    "a replica": Circumstance((_DRAIN,)),
}


def _degrading(*steps: Step, agents: Agents = Agents.NONE, last_pause_s: float = 2.0) -> Circumstance:
    return Circumstance(steps, _PAIR, (Protection.DEGRADING,), agents=agents, last_pause_s=last_pause_s)


def _interrupted(*steps: Step) -> Circumstance:
    return Circumstance(steps, _PAIR, (Protection.STRICT,), option_file=OptionFile.ALL_READ_ONLY, has_bursts=False)


_REPLICA_RESTARTS: Final = Step(1, Action.KILL, "r1", 7)
_LINK_FAILS: Final = Step(1, Action.STALL_LINK, "r1", 8)

DEGRADATIONS: Final[Mapping[str, Circumstance]] = {
    "a large commit has passed when the wait is enabled again": _degrading(
        _REPLICA_RESTARTS, Step(5, Action.LARGE_COMMIT, begins_at=Moment.END_OF_DEGRADATION), last_pause_s=10
    ),
    "the leader is paused at the release until the pair is in sync": _degrading(
        Step(1, Action.PAUSE_NODE, hold_s=14, begins_at=Moment.DEGRADATION), _REPLICA_RESTARTS, last_pause_s=25
    ),
    "a degraded primary dies beside its stale replica": _degrading(_LINK_FAILS, Step(7, Action.KILL, hold_s=6)),
    "the same with an agent": _degrading(_LINK_FAILS, Step(7, Action.KILL, hold_s=6), agents=Agents.ALL),
    "the primary dies at the release": _degrading(
        Step(1, Action.KILL_AT_STATEMENT, hold_s=6, begins_at=Moment.DEGRADATION), _LINK_FAILS
    ),
    "the primary of a pair is cut off with a node": _degrading(Step(1, Action.CUT_SITE, hold_s=12)),
    "the lease expires when the wait is enabled again": _degrading(
        _LINK_FAILS, Step(6, Action.EXPIRE_LEASE, hold_s=4, begins_at=Moment.END_OF_DEGRADATION), last_pause_s=12
    ),
    "a pair is rolled": _degrading(Step(1, Action.ROLL)),
    "an operator releases the waiting commits, and the primary dies": _interrupted(
        Step(1, Action.STALL_LINK, "r1", 14), Step(2, Action.SWITCH_SEMI_SYNC_OFF), Step(4, Action.KILL, hold_s=8)
    ),
    "a lagging replica is restarted by SQL, and the primary dies": _interrupted(
        Step(1, Action.DUMP, "r1", 14),
        Step(2, Action.STALL_LINK, "r1", 12),
        Step(1, Action.RESTART_REPLICATION, "r1"),
        Step(4, Action.KILL, hold_s=8),
    ),
    "the group is restored from before the degradation": _degrading(
        Step(1, Action.RESTORE_GROUP, hold_s=9), Step(0.5, Action.STALL_LINK, "r1", 9), Step(7, Action.KILL, hold_s=16)
    ),
    "an operator switches semi-sync off beside a connected replica": _interrupted(
        Step(1, Action.SWITCH_SEMI_SYNC_OFF), Step(6, Action.KILL, hold_s=6)
    ),
}

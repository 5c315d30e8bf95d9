"""What a seed stands for: clusters, a policy, and faults with their times. Pure.

Half of the seeds are ordinary months, which draw from `incidents.py`. The others are rare rounds.

Their layouts, policies and actions are those of `make faults`. Each first draws a subset of the actions, so that a few
of them meet often (Groce et al., "Swarm Testing", 2012). Circumstances that need several faults in a certain order are
too rare even so, so the seeds take turns among the `Family`s. Some of these are tables in `circumstances.py`.
"""

import enum
import math
import random
from collections.abc import Callable, Mapping
from copy import replace
from dataclasses import dataclass
from typing import Final

from lab.sites import Layout, OptionFile, SemiSync
from services.shared.topology.server import Flavor
from tests.faults.plan import POLICIES, Action, Agents, Fault, Policy, weighted
from tests.simulation import circumstances, incidents
from tests.simulation.circumstances import Circumstance, Moment

AN_HOUR_S: Final = 3600.0
_INCIDENTS_PER_MONTH: Final = 3
_PAIRS: Final = 0.15
"""The share of the months that have the installation of `docs/how-to/durability.md`."""
_PAUSES_S: Final = (0.01, 0.05, 0.3, 1, 2, 2, 5, 11)
_THREE_NODES: Final = 0.1
"""The share of the rounds that have three nodes without needing them."""
_TOPOLOGIES: Final = {
    "p@dc1 -> r1@dc2 r2@dc3": 10,
    "p@dc1 -> r1@dc2": 3,
    "p@dc1 -> r1@dc1 r2@dc2 r3@dc3": 2,
    "p@dc1 -> r1@dc1 r2@dc2(r3@dc3)": 1,
    "p@dc1 -> r1@dc2 r2@dc3{delay=2}": 1,
    "p@dc1 -> r1@dc2 r2@dc3{delay=3600}": 1,
}
_COMMON: Final = {Fault(Action.KILL): 8, Fault(Action.KILL, secondary=True): 4}
"""Faults that nearly every seed may have, with their weights."""
_OF_PRIMARY: Final = (
    Action.SHUT_DOWN,
    Action.HANG,
    Action.VANISH,
    Action.CUT_SITE,
    Action.FREEZE_DISK,
    Action.FILL_DISK,
    Action.POWER_CUT,
    Action.KILL_AHEAD,
    Action.KILL_AND_RESTART,
    Action.KILL_IN_TRANSACTION,
    Action.RETURN_EMPTY,
    Action.RETURN_FROM_SNAPSHOT,
    Action.RETURN_ELSEWHERE,
    Action.KILL_AGENT,
    Action.HANG_AGENT,
    Action.KILL_NODE,
    Action.KILL_SERVICE,
    Action.HANG_SERVICE,
    Action.ISOLATE_NODE,
    Action.HANG_QUORUM,
    Action.READ_LOCK,
    Action.FAILOVER,
    Action.ADD_REPLICA,
    Action.PURGE_LOGS,
    Action.RECOVERIES_OFF,
    Action.DOWNTIME,
    Action.RESTART_IN_DOWNTIME,
    Action.BLIP,
    Action.KILL_AT_STATEMENT,
    Action.PAUSE_NODE,
    Action.SEPARATE_NODE,
    Action.BLIND_NODE,
    Action.PAUSE_CLUSTER,
    Action.MAKE_WRITABLE,
    Action.WRONG_COMMAND,
)
_OF_REPLICA: Final = (
    Action.HANG,
    Action.VANISH,
    Action.CUT_SITE,
    Action.FREEZE_DISK,
    Action.STALL_LINK,
    Action.RETURN_EMPTY,
    Action.RETURN_FROM_SNAPSHOT,
    Action.RETURN_ELSEWHERE,
    Action.KILL_NODE,
    Action.READ_LOCK,
    Action.BLOCKED_DDL,
    Action.LONG_STATEMENT,
    Action.SWITCHOVER,
    Action.RELOCATE,
    Action.PROMOTE_BY_SQL,
    Action.PROMOTE_WITHOUT_NODES,
    Action.PURGE_LOGS,
    Action.STOP_REPLICATION,
    Action.MOVE_TO_OTHER_CLUSTER,
    Action.SPLIT,
)
_RARE_FAULTS: Final = (
    *_COMMON,
    *(Fault(action) for action in _OF_PRIMARY),
    *(Fault(action, secondary=True) for action in _OF_REPLICA),
)
FAULTS: Final = tuple(dict.fromkeys((*_RARE_FAULTS, *incidents.FAILURES, *incidents.WORK, *incidents.HAZARDS)))
_FAILURES: Final = {
    Action.KILL: 6,
    Action.VANISH: 3,
    Action.HANG: 2,
    Action.SHUT_DOWN: 1,
    Action.KILL_IN_TRANSACTION: 1,
    Action.KILL_AND_RESTART: 1,
    Action.RETURN_FROM_SNAPSHOT: 1,
    Action.FAILOVER: 1,
}
_WEAKNESSES: Final = {
    Fault(Action.KILL, secondary=True): 2,
    Fault(Action.KILL_AND_RESTART, secondary=True): 1,
    Fault(Action.VANISH, secondary=True): 1,
    Fault(Action.STALL_LINK, secondary=True): 2,
    Fault(Action.STOP_REPLICATION, secondary=True): 1,
    Fault(Action.READ_LOCK, secondary=True): 1,
    Fault(Action.LONG_STATEMENT, secondary=True): 2,
}
_FREQUENT: Final = (
    Action.PROMOTE_BY_SQL,
    Action.POWER_CUT,
    Action.VANISH,
    Action.KILL_AND_RESTART,
    Action.RESTART_IN_DOWNTIME,
)
"""Actions that move or hide a role. Most faults of the product need one of them, so more seeds have them."""


_NOT_WITH_IMPORTS: Final = (Action.MOVE_TO_OTHER_CLUSTER, Action.SPLIT)

_WITH_STANDBY: Final = {
    "p@dc1 -> r1@dc2 s1@dc3(s2@dc3)": 5,
    "p@dc1 -> r1@dc1 r2@dc2 s1@dc3(s2@dc3 s3@dc3)": 3,
    "p@dc1 -> r1@dc2 s1@dc3": 1,
    "p@dc1 -> s1@dc3(s2@dc3)": 1,
}
_NOT_WITH_STANDBY: Final = (Action.MOVE_TO_OTHER_CLUSTER, Action.SPLIT, Action.ADD_REPLICA)


class Day(enum.StrEnum):
    """The class of a round, which decides what primacy owes in it."""

    ORDINARY = enum.auto()
    """A month of the recommended installation. It heals without a person, and raises no false alarm."""
    RARE = enum.auto()
    """Any configuration and any faults. Only safety and truth are owed."""
    SCRIPTED = enum.auto()
    """The same, but each repair that the model finds possible is owed too: for tests of what primacy does repair."""


class Imports(enum.Enum):
    """Whether the primary has a channel from another cluster, and whether an operator has accepted it."""

    NONE = enum.auto()
    FOUND = enum.auto()
    ACCEPTED = enum.auto()


class Family(enum.StrEnum):
    """What a round is about; the function that draws it, or its table of circumstances, says more."""

    ANY = enum.auto()
    LOSS = enum.auto()
    GATES = enum.auto()
    LEASE = enum.auto()
    MISTAKES = enum.auto()
    PROMOTION_BY_HAND = enum.auto()
    RETURN_OF_PRIMARY = enum.auto()
    POWER_CUT = enum.auto()
    RARE_ROWS = enum.auto()
    PLANNED_WORK = enum.auto()
    IMPORT = enum.auto()
    STANDBY = enum.auto()
    FENCE = enum.auto()
    PROOF = enum.auto()
    CATCH_UP = enum.auto()
    DRAIN = enum.auto()
    DEGRADATION = enum.auto()
    CLOCK = enum.auto()


_TURNS: Final = (
    *(family for family in Family if family not in (Family.DEGRADATION, Family.CLOCK)),
    *(Family.FENCE, Family.PROOF, Family.GATES) * 2,
    Family.CATCH_UP,
    Family.LEASE,
    Family.DEGRADATION,
)
"""The families of consecutive seeds. With `DAY=rare`, each circumstance has its turn within 200 seeds."""


@dataclass(frozen=True, slots=True)
class Event:
    """One fault of a round.

    Attributes:
        pause_s: Time before it, since the previous event. In an ordinary month, an hour or more is quiet time.
        hold_s: How long it lasts; None = until all faults end, infinite = for ever.
        seed: For its own choices, which stay the same when other events are removed.
        server: The name of the replica that a secondary fault hits; empty = any.
        begins_at: It waits for this statement of primacy.
        ends_at: It ends at this statement, at the latest.
        step_s: How far it sets a clock.
    """

    fault: Fault
    pause_s: float
    hold_s: float | None
    seed: int
    server: str = ""
    begins_at: Moment | None = None
    ends_at: Moment | None = None
    step_s: float = 60.0


@dataclass(frozen=True, slots=True)
class Scenario:
    """One round.

    Attributes:
        upgraded: The servers that run the newer series of the flavor.
        filtered: Those with a replication filter.
        has_stale_clients: An application keeps writing to each server that was a primary, as with a stale DNS entry.
        overriding_s: For this long, privileged applications begin with `SET SESSION TRANSACTION READ WRITE`. No seed
            draws it: a slow client of this kind can lose a write, as the switchover warns.
        flaps: Policy has no block period.
        wan_delay_s: Time of a packet between two sites. With the default durability, it is at most 2 ms until the first
            event, so that the cluster is protected.
        last_pause_s: Time from the last event until all faults end.
        import_channel: The name of the channel from the other cluster; empty = the default channel.
        labels_query: Discovery's setting; if there is one, host names give no site.
        has_bursts: Applications write concurrently and in long transactions just before a fault of the primary.
        outlasts_repairs: A fault without a length ends only when primacy owes no repair.
        node_count: 3, or 1 in dc3; a round then costs a third.
        is_watched: Discovery treats calm clusters as it does in a large fleet.
        has_failover_hook: The nodes call a hook after each failover.
        has_careless_hook: The rebuild hook starts MariaDB with only `read_only`. No seed draws it: that breaks the
            contract of the hook, and the first write of a privileged client fails the rebuild.
        has_known_routers: The nodes know the routers, and wait for them in a promotion.
        copy_s: How long a copy of a server takes.
        has_default_durability: Otherwise the fleet begins with the loss rule `availability-first`.
        has_outdated_starts: The nodes take each MariaDB server to start read-only, as if that line had left its option
            file unnoticed. No seed draws it.
        brake: The setting `brake.recoveries`; 0 = its default.
        has_drop_in: Servers with an agent ask for a rewind before they start, and are restarted if it kills them.
        log_disk_bytes: The size of the disk for the binary logs that each agent reports; 0 = none. No seed draws it.
    """

    seed: int
    layout: Layout
    events: tuple[Event, ...] = ()
    policy: Policy = Policy.DEFAULT
    agents: Agents = Agents.NONE
    upgraded: tuple[str, ...] = ()
    filtered: tuple[str, ...] = ()
    has_stale_clients: bool = False
    overriding_s: float = 0.0
    flaps: bool = False
    wan_delay_s: float = 0.0
    last_pause_s: float = 15.0
    labels_query: str = ""
    has_failover_hook: bool = False
    imports: Imports = Imports.NONE
    standby_site: str = ""
    import_channel: str = ""
    node_count: int = 3
    is_watched: bool = False
    has_bursts: bool = False
    log_disk_bytes: int = 0
    outlasts_repairs: bool = False
    has_known_routers: bool = False
    brake: int = 0
    has_drop_in: bool = False
    has_careless_hook: bool = False
    day: Day = Day.SCRIPTED
    copy_s: float = 2.0
    has_default_durability: bool = False
    has_outdated_starts: bool = False

    @property
    def incidents(self) -> list[list[Event]]:
        """The events of a month, split at its quiet times."""
        groups: list[list[Event]] = []
        for event in self.events:
            if not groups or event.pause_s >= AN_HOUR_S:
                groups.append([])
            groups[-1].append(event)
        return groups

    @property
    def has_other_cluster(self) -> bool:
        is_moved = any(event.fault.action is Action.MOVE_TO_OTHER_CLUSTER for event in self.events)
        return is_moved or self.imports is not Imports.NONE

    @property
    def needs_three_nodes(self) -> bool:
        """Whether a fault or the policy would mean something else with one node."""
        actions = {event.fault.action for event in self.events}
        hits_nodes = any(action.hits_nodes for action in actions) or Action.CUT_SITE in actions
        return hits_nodes or self.policy is Policy.ALL_OBSERVERS

    def without(self, index: int) -> Scenario:
        """Return it without one event; the later ones keep their times."""
        before, (removed, *after) = self.events[:index], self.events[index:]
        if not after:
            added_s = 0 if self.day is Day.ORDINARY else removed.pause_s
            return replace(self, events=before, last_pause_s=self.last_pause_s + added_s)
        return replace(
            self, events=(*before, replace(after[0], pause_s=removed.pause_s + after[0].pause_s), *after[1:])
        )

    def __str__(self) -> str:
        layout = self.layout
        features = {
            self.day.value: True,
            f"{layout.flavor.value} {layout.topology}": True,
            f"option file {layout.option_file.name.lower()}": True,
            f"semi-sync {layout.semi_sync.name.lower()}": layout.semi_sync is not SemiSync.OFF,
            f"policy {self.policy.value} {layout.fleet_policy}".strip(): True,
            f"agents {self.agents.name.lower()}": self.agents is not Agents.NONE,
            f"co-primary {layout.co_primary}": layout.co_primary,
            f"newer version on {' '.join(self.upgraded)}": self.upgraded,
            f"filter on {' '.join(self.filtered)}": self.filtered,
            f"import {self.imports.name.lower()}": self.imports is not Imports.NONE,
            f"standby in {self.standby_site}": self.standby_site,
            f"on the channel {self.import_channel}": self.import_channel,
            "one node": self.node_count == 1,
            "stock channels": layout.stock_channels,
            "unsynced": not layout.sync_binlog,
            "privileged clients": layout.privileged_clients,
            "which override tx_read_only": self.overriding_s,
            "stale clients": self.has_stale_clients,
            "bursts": self.has_bursts,
            "drop-in": self.has_drop_in,
            "known routers": self.has_known_routers,
            "no block period": self.flaps,
            f"brake at {self.brake}": self.brake,
            f"{self.wan_delay_s * 1000:g} ms between sites": self.wan_delay_s,
        }
        return "; ".join(text for text, is_present in features.items() if is_present)


def draw(seed: int, family: Family | None = None, day: Day | None = None) -> Scenario:
    """Return the scenario of a seed, which also chooses the class and the family unless they are given."""
    day = day or (Day.RARE if family else _day_of(seed))
    return _draw_month(seed) if day is Day.ORDINARY else replace(_draw_rare(seed, family), day=day)


def _day_of(seed: int) -> Day:
    """One of each two seeds is ordinary. If it were always the even one, some circumstances would never have a turn."""
    pair, place = divmod(seed, 2)
    return Day.ORDINARY if place == random.Random(f"day {pair}").getrandbits(1) else Day.RARE


def _draw_month(seed: int) -> Scenario:
    """Incidents with quiet time between them. Each is a failure or work, and a further failure meets a third."""
    chance, events = random.Random(f"month {seed}"), list[Event]()

    def add(faults: Mapping[Fault, int], pause_s: float) -> None:
        hold_s = round(chance.choice((2, 6, 12)) * chance.uniform(0.5, 1.5), 2)
        fault = weighted(chance, faults)
        outlasts_repair = fault in incidents.FAILURES and not fault.secondary and chance.random() < 0.5
        events.append(Event(fault, pause_s, None if outlasts_repair else hold_s, chance.getrandbits(32)))

    for _ in range(_INCIDENTS_PER_MONTH):
        add(incidents.FAILURES | incidents.WORK, AN_HOUR_S * chance.choice((2, 20, 200, 400)))
        if chance.random() < 1 / 3:
            add(incidents.FAILURES, round(chance.uniform(0.1, 10), 2))
    has_agents = chance.random() < 0.4
    scenario = Scenario(
        seed,
        Layout("month", flavor=chance.choice(list(Flavor)), option_file=OptionFile.ALL_READ_ONLY),
        tuple(events),
        agents=Agents.ALL if has_agents else Agents.NONE,
        wan_delay_s=0.002,
        last_pause_s=2.0,
        has_bursts=chance.random() < 0.7,
        outlasts_repairs=True,
        has_known_routers=True,
        has_drop_in=has_agents,
        day=Day.ORDINARY,
        has_default_durability=True,
        copy_s=weighted(chance, {10.0: 3, 40.0: 1}),
    )
    if random.Random(f"pair {seed}").random() < _PAIRS:
        pair = replace(scenario.layout, topology="p@dc1 -> r1@dc2")
        scenario = replace(scenario, layout=pair)
    scenario = replace(scenario, events=(*events, *_hazard(random.Random(f"hazard {seed}"), scenario.layout.flavor)))
    return replace(scenario, node_count=3 if scenario.needs_three_nodes else 1)


def _hazard(chance: random.Random, flavor: Flavor) -> tuple[Event, ...]:
    """Return a last incident for half of the months: a hazard, during half of which the primary crashes."""
    fault, notice_s = chance.choice(list(incidents.HAZARDS.items()))
    # That prevents a failover until a person has acted: see the transcript `month_flush_privileges_on_mariadb`.
    if chance.random() < 0.5 or (fault.action is Action.FLUSH_PRIVILEGES and flavor is Flavor.MARIADB):
        return ()
    hazard = Event(fault, 2 * AN_HOUR_S, notice_s + 6, chance.getrandbits(32))
    return (hazard, _event(chance, Action.KILL, notice_s, 6)) if chance.random() < 0.5 else (hazard,)


def _draw_rare(seed: int, family: Family | None) -> Scenario:
    family, turn = (family, seed) if family else _turn_of(seed)
    chance = random.Random(f"{family} {seed}")
    if family is Family.CLOCK:
        return _with_clock_step(_draw_rare(seed, chance.choice((Family.DEGRADATION, None))), chance)
    if family in _TABLES:
        return _in_turn(_draw_freely(seed), _TABLES[family], turn, chance)
    scenario = _FAMILIES[family](_draw_freely(seed), chance)
    if family in _WITH_REWINDS and (of_rewind := random.Random(f"rewind {seed}")).random() < 0.4:
        scenario = _with_rewind(_draw_freely(seed), of_rewind)
    scenario = _after_failover(scenario, random.Random(f"history {seed}"))
    has_three = scenario.needs_three_nodes or random.Random(f"nodes {seed}").random() < _THREE_NODES
    return replace(scenario, node_count=3 if has_three else 1)


def _with_clock_step(scenario: Scenario, chance: random.Random) -> Scenario:
    """A round of another family, in which the clock of a node is stepped. It has no turn: ask for it by name."""
    action = chance.choice((Action.SET_CLOCK_BACK, Action.SET_CLOCK_FORWARD))
    fault = Fault(action, secondary=scenario.node_count > 1 and chance.random() < 0.3)
    hold_s = chance.choice((None, math.inf, chance.uniform(0.1, 10)))
    step = Event(fault, 0, hold_s, chance.getrandbits(32), step_s=chance.choice((60, AN_HOUR_S, 400 * AN_HOUR_S)))
    place = chance.choice((0, chance.randint(0, len(scenario.events))))
    return replace(scenario, events=(*scenario.events[:place], step, *scenario.events[place:]))


def _turn_of(seed: int) -> tuple[Family, int]:
    """Return the family of a seed, and the number of its earlier seeds."""
    cycle, place = divmod(seed, len(_TURNS))
    family = _TURNS[place]
    return family, cycle * _TURNS.count(family) + _TURNS[:place].count(family)


def _in_turn(scenario: Scenario, table: Mapping[str, Circumstance], turn: int, chance: random.Random) -> Scenario:
    """Return a scenario with the next circumstance of a table, and the other flavor than in its last turn."""
    cycle, place = divmod(turn, len(table))
    name, case = list(table.items())[place]
    semi_sync, durability = chance.choice(case.protections).value
    is_privileged = scenario.layout.privileged_clients if case.privileged_clients is None else case.privileged_clients
    layout = Layout(
        name,
        case.topology,
        case.flavor or list(Flavor)[(cycle + place) % len(Flavor)],
        semi_sync,
        case.option_file or scenario.layout.option_file,
        stock_channels=case.stock_channels,
        sync_binlog=case.sync_binlog,
        privileged_clients=is_privileged,
        fleet_policy=" ".join(filter(None, (durability, case.options, "--rebuild-automatically" * case.rebuilds))),
    )
    # One factor for all times keeps their order; the first pause also shifts them against the probes.
    events, factor, left_s = list[Event](), chance.uniform(0.9, 1.2), 0.0
    for step in case.steps:
        pause_s = factor * step.pause_s + (0 if events else chance.random())
        hold_s = step.hold_s and factor * step.hold_s
        left_s = max(left_s - pause_s, hold_s + 0.6 if hold_s and hold_s < math.inf else 0)
        fault = Fault(step.action, secondary=bool(step.replica))
        events.append(Event(fault, pause_s, hold_s, chance.getrandbits(32), step.replica, step.begins_at, step.ends_at))
    policy = chance.choice(case.policies)
    if case.max_lost and policy is Policy.BOUNDED:
        layout = replace(layout, fleet_policy=f"{layout.fleet_policy} --max-lost {case.max_lost}".strip())
    scenario = Scenario(
        scenario.seed,
        layout,
        tuple(events),
        policy,
        case.agents,
        filtered=case.filtered,
        has_stale_clients=True,
        flaps=case.flaps,
        wan_delay_s=scenario.wan_delay_s,
        last_pause_s=max(case.last_pause_s, left_s),
        has_bursts=case.has_bursts,
        outlasts_repairs=True,
        has_known_routers=chance.random() < 0.3,
        brake=case.brake,
    )
    return replace(scenario, node_count=3 if scenario.needs_three_nodes else 1)


def _after_failover(scenario: Scenario, chance: random.Random) -> Scenario:
    """Let some clusters have had a failover, whose old primary has returned and may have diverged."""
    is_possible = scenario.flaps and scenario.policy is Policy.DEFAULT and scenario.layout.topology.count("@") > 2
    if not (is_possible and scenario.events and chance.random() < 0.5):
        return scenario
    first, *others = scenario.events
    mistakes = [_event(chance, Action.MAKE_WRITABLE, 3)] if chance.random() < 0.3 else []
    events = (_event(chance, Action.KILL, 2, 1), *mistakes, replace(first, pause_s=first.pause_s + 6), *others)
    return replace(scenario, events=events)


def _with_import(scenario: Scenario, chance: random.Random) -> Scenario:
    """A server of the model has one channel, so the primary has no co-primary."""
    return replace(
        scenario,
        layout=replace(scenario.layout, co_primary=""),
        events=tuple(event for event in scenario.events if event.fault.action not in _NOT_WITH_IMPORTS),
        imports=Imports.ACCEPTED if chance.random() < 0.8 else Imports.FOUND,
        import_channel=chance.choice(("", "legacy")),
    )


def _with_standby(scenario: Scenario, chance: random.Random) -> Scenario:
    """A third each: the faults of any other seed, a change of region with a crash, and the loss of a region."""
    others = tuple(event for event in scenario.events if event.fault.action not in _NOT_WITH_STANDBY)
    change = _event(chance, Action.CHANGE_REGION, 1)
    crash = Event(
        weighted(chance, {Fault(Action.KILL_NODE): 3, Fault(Action.KILL): 1, Fault(Action.KILL, secondary=True): 1}),
        0.6 * chance.random() ** 2,
        chance.uniform(0.1, 8),
        chance.getrandbits(32),
    )
    loss = _event(chance, Action.LOSE_REGION, 2, chance.choice((None, chance.uniform(0.1, 8))))
    events = chance.choice(
        (
            others,
            (change, crash, _event(chance, Action.CHANGE_REGION, chance.uniform(3, 15))),
            (*[change] * (chance.random() < 0.3), loss, *(replace(last, pause_s=15) for last in others[-1:])),
        )
    )
    return replace(
        scenario,
        layout=replace(scenario.layout, topology=weighted(chance, _WITH_STANDBY), co_primary=""),
        events=events,
        policy=scenario.policy if scenario.policy.acts else Policy.DEFAULT,
        upgraded=(),
        filtered=(),
        last_pause_s=max(scenario.last_pause_s, 16 if loss in events else 0),
        standby_site="dc3",
    )


def _event(chance: random.Random, action: Action, pause_s: float, hold_s: float | None = None) -> Event:
    needs_replica = action in (Action.SWITCHOVER, Action.PROMOTE_BY_SQL)
    return Event(Fault(action, secondary=needs_replica), pause_s, hold_s, chance.getrandbits(32))


def _any(scenario: Scenario, chance: random.Random) -> Scenario:
    """Any faults, or kills in a cascade."""
    return replace(scenario, events=_cascade(chance)) if chance.random() < 0.2 else scenario


def _failure(chance: random.Random, pause_s: float, hold_s: float | None = None) -> Event:
    return _event(chance, weighted(chance, _FAILURES), pause_s, hold_s)


def _loss(scenario: Scenario, chance: random.Random) -> Scenario:
    """The primary fails under load, often for ever, with a policy that limits the loss and a weakness in a replica."""
    weakness = Event(
        weighted(chance, _WEAKNESSES), 2, chance.choice((None, chance.uniform(1, 5))), chance.getrandbits(32)
    )
    before = [weakness] if chance.random() < 0.55 else []
    failure = _failure(chance, chance.uniform(0.05, 3) + 2 * (not before))
    if failure.fault.action in (Action.KILL, Action.VANISH) and scenario.layout.topology.count("@") > 2:
        failure = replace(failure, hold_s=chance.choice((None, math.inf)))
    semi_sync = chance.choice(list(SemiSync)) if "durability" not in scenario.layout.fleet_policy else SemiSync.OFF
    return replace(
        scenario,
        layout=replace(scenario.layout, semi_sync=semi_sync, co_primary=""),
        events=(*before, failure),
        policy=weighted(chance, {Policy.DEFAULT: 2, Policy.LOSSLESS: 3, Policy.BOUNDED: 1, Policy.FENCE: 2}),
        agents=weighted(chance, {Agents.NONE: 2, Agents.ALL: 1}),
        has_bursts=True,
        has_stale_clients=True,
        outlasts_repairs=True,
        last_pause_s=5 if failure.fault.action is Action.KILL else 14,
    )


def _mistakes(scenario: Scenario, chance: random.Random) -> Scenario:
    """An operator runs commands and statements without looking, during or after a failure."""
    failure = _failure(chance, 2, chance.choice((None, chance.uniform(0.5, 3))))
    before = [_event(chance, Action.RECOVERIES_OFF, 0)] if chance.random() < 0.4 else []
    actions = (
        weighted(chance, {Action.WRONG_COMMAND: 4, Action.MAKE_WRITABLE: 1}) for _ in range(chance.randint(2, 4))
    )
    mistakes = [_event(chance, action, chance.uniform(0.2, 3)) for action in actions]
    events = (*before, *mistakes[:1], failure, *mistakes[1:])
    return replace(scenario, events=events, has_stale_clients=True, last_pause_s=chance.uniform(1, 6))


def _planned_work(scenario: Scenario, chance: random.Random) -> Scenario:
    """An operator works on the cluster, while the leader or a server crashes at any step."""
    work, length_s = chance.choice(
        (
            *[(Fault(Action.ROLL), 20)] * 3,
            (Fault(Action.SWITCHOVER, secondary=True), 1),
            (Fault(Action.DRAIN), 3),
            (Fault(Action.DRAIN, secondary=True), 6),
            (Fault(Action.RETIRE, secondary=True), 3),
            (Fault(Action.ADD_BLANK), 4),
        )
    )
    crash = chance.choice((Fault(Action.KILL_NODE), Fault(Action.KILL), Fault(Action.KILL, secondary=True)))
    events = (
        Event(work, 1, chance.uniform(0.1, 5), chance.getrandbits(32)),
        Event(crash, length_s * chance.random() ** 2, chance.uniform(0.1, 8), chance.getrandbits(32)),
    )
    if chance.random() < 0.3:  # No replica can be spared.
        scenario = replace(
            scenario, layout=replace(scenario.layout, topology="p@dc1 -> r1@dc2", semi_sync=SemiSync.NO_TIMEOUT)
        )
    policy = weighted(chance, {Policy.DEFAULT: 3, Policy.LOSSLESS: 1})
    return replace(scenario, events=events[: chance.choice((1, 2, 2))], policy=policy)


def _rare_row(scenario: Scenario, chance: random.Random) -> Scenario:
    """A primary is made read-only, a replica with replicas dies, or a replica follows a former primary."""

    def of_replica(action: Action, pause_s: float) -> Event:
        return Event(Fault(action, secondary=True), pause_s, None, chance.getrandbits(32))

    topology, events = chance.choice(
        (
            (scenario.layout.topology, (_event(chance, Action.SET_READ_ONLY, 1),)),
            ("p@dc1 -> r1@dc2(r2@dc3 r3@dc3)", (of_replica(Action.KILL_SOURCE, 1),)),
            (
                "p@dc1 -> r1@dc1 r2@dc2 r3@dc3",
                (
                    _event(chance, Action.KILL_AHEAD, 1, 2),
                    of_replica(Action.FOLLOW_FORMER_PRIMARY, chance.uniform(3, 8)),
                ),
            ),
        )
    )
    after = [replace(scenario.events[-1], pause_s=chance.uniform(0.1, 8))] if chance.random() < 0.7 else []
    reopens = "--recover-read-only-primary" if chance.random() < 0.7 else ""
    layout = replace(
        scenario.layout, topology=topology, fleet_policy=f"{scenario.layout.fleet_policy} {reopens}".strip()
    )
    return replace(scenario, layout=layout, events=(*events, *after), has_stale_clients=True)


def _promotion_by_hand(scenario: Scenario, chance: random.Random) -> Scenario:
    """An operator promotes a replica or a former primary, often because policy has refused the failover."""
    before = [_event(chance, Action.SWITCHOVER, 0)] if chance.random() < 0.5 else []
    after = scenario.events[-1:] if chance.random() < 0.3 else ()
    return replace(
        scenario,
        events=(*before, _event(chance, Action.PROMOTE_BY_SQL, chance.uniform(1, 3)), *after),
        policy=weighted(chance, {Policy.DEFAULT: 2, Policy.LOSSLESS: 1, Policy.BOUNDED: 1, Policy.FENCE: 1}),
        has_stale_clients=True,
        last_pause_s=chance.uniform(4, 12),
    )


def _return_of_primary(scenario: Scenario, chance: random.Random) -> Scenario:
    """A replaced primary returns while a second fault delays its fence."""
    failures = {Action.KILL: 4, Action.KILL_AHEAD: 1, Action.VANISH: 2, Action.CUT_SITE: 1, Action.HANG: 1}
    obstacles = (Action.RECOVERIES_OFF, Action.KILL_NODE, Action.HANG_QUORUM, Action.KILL)
    failure = weighted(chance, failures)
    failover_s = chance.uniform(0.5, 3) + (0 if failure in (Action.KILL, Action.KILL_AHEAD) else 8)
    return_s = chance.uniform(0.1, 2)
    obstacle_s = return_s + chance.uniform(0.5, 8)
    return replace(
        scenario,
        layout=replace(scenario.layout, privileged_clients=chance.random() < 0.5),
        events=(
            _event(chance, failure, chance.uniform(0, 2), failover_s + return_s),
            _event(chance, chance.choice(obstacles), failover_s, obstacle_s),
        ),
        agents=chance.choice((Agents.NONE, Agents.ALL)),
        has_stale_clients=True,
        last_pause_s=obstacle_s,
    )


def _with_rewind(scenario: Scenario, chance: random.Random) -> Scenario:
    """A strict primary with waiting commits crashes without its agent or is cut off, and returns; a fault follows."""
    down_s = chance.uniform(0.2, 5)
    crash = (
        _event(chance, Action.KILL_AGENT, 2, down_s + chance.uniform(0, 2)),
        _event(chance, chance.choice((Action.KILL, Action.KILL_AHEAD, Action.SHUT_DOWN)), 0.1, down_s),
    )
    cut = (_event(chance, chance.choice((Action.VANISH, Action.CUT_OFF)), 2, down_s + 9),)
    events = chance.choice((crash, crash, cut))
    end_s = events[-1].hold_s or 0
    after = [replace(scenario.events[-1], pause_s=chance.uniform(0.5, 1.5) * end_s)] if chance.random() < 0.5 else []
    layout = replace(
        scenario.layout,
        topology=chance.choice(("p@dc1 -> r1@dc2 r2@dc3", "p@dc1 -> r1@dc1 r2@dc2 r3@dc3")),
        semi_sync=SemiSync.OFF,
        co_primary="",
        fleet_policy="--durability strict",
    )
    return replace(
        scenario,
        layout=layout,
        events=(*events, *after),
        policy=Policy.DEFAULT,
        agents=Agents.ALL,
        has_drop_in=True,
        has_bursts=True,
        has_stale_clients=True,
        last_pause_s=end_s + 6,
    )


def _power_cut_after_promotion(scenario: Scenario, chance: random.Random) -> Scenario:
    """The power fails before the servers have synced their new roles; the nodes may need longer to return."""
    action = chance.choice((Action.SWITCHOVER, Action.KILL, Action.KILL_AHEAD))
    layout = replace(scenario.layout, sync_binlog=int(chance.random() < 0.5))
    promotion = _event(chance, action, chance.uniform(0, 2), chance.choice((None, chance.uniform(0.5, 3))))
    power_cut = _event(chance, Action.POWER_CUT, chance.uniform(0.5, 5), chance.uniform(0.1, 2))
    last_pause_s = chance.uniform(2, 12)
    delay = [_event(chance, Action.HANG_QUORUM, 0.01)] if chance.random() < 0.5 else []
    return replace(
        scenario,
        layout=layout,
        events=(promotion, power_cut, *delay),
        has_stale_clients=True,
        last_pause_s=last_pause_s,
    )


def _draw_freely(seed: int) -> Scenario:
    chance = random.Random(f"scenario {seed}")

    def sometimes(share: float) -> bool:
        return chance.random() < share

    def pause_s() -> float:
        return chance.choice(_PAUSES_S) * chance.uniform(0.5, 1.5)

    layout = _layout(chance)
    agents = weighted(chance, {Agents.NONE: 8, Agents.ALL: 3, Agents.SOME: 1})
    weights = {fault: weight for fault, weight in _COMMON.items() if sometimes(0.85)}
    for fault in _RARE_FAULTS[len(_COMMON) :]:
        is_possible = agents is not Agents.NONE or not fault.action.endswith("_agent")
        if is_possible and sometimes(0.35 if fault.action in _FREQUENT else 0.08):
            weights[fault] = 5
    events = tuple(
        Event(
            weighted(chance, weights or _COMMON),
            pause_s(),
            pause_s() if sometimes(0.5) else None,
            chance.getrandbits(32),
        )
        for _ in range(chance.randint(1, 5))
    )
    if sometimes(0.5):  # Most clusters in production have had another primary before.
        switchover = Event(Fault(Action.SWITCHOVER, secondary=True), 0, None, chance.getrandbits(32))
        events = (switchover, replace(events[0], pause_s=events[0].pause_s + 1.5), *events[1:])
    return Scenario(
        seed,
        layout,
        events,
        policy=weighted(chance, POLICIES),
        agents=agents,
        upgraded=weighted(chance, {(): 8, ("r1",): 1, ("r1", "r2"): 1}),
        filtered=("r2",) if sometimes(0.05) else (),
        has_stale_clients=sometimes(0.75),
        flaps=sometimes(0.65),
        wan_delay_s=weighted(chance, {0.0: 6, 0.002: 2, 0.02: 2}),
        last_pause_s=chance.choice((pause_s(), pause_s(), 16.0)),
        has_bursts=sometimes(0.9),
        outlasts_repairs=sometimes(0.7),
    )


def _cascade(chance: random.Random) -> tuple[Event, ...]:
    """Return kills that follow each other before the earlier victims are back, which then return in any order."""
    return tuple(
        Event(
            Fault(Action.KILL, secondary=chance.random() < 0.35),
            chance.uniform(0.1, 3),
            chance.choice((None, chance.uniform(2, 9))),
            chance.getrandbits(32),
        )
        for _ in range(chance.randint(3, 4))
    )


def _layout(chance: random.Random) -> Layout:
    topology = weighted(chance, _TOPOLOGIES)
    durability = weighted(chance, {"": 6, "--durability strict": 1, "--durability strict-cross-site": 1})
    rebuilds = "--rebuild-automatically" if chance.random() < 0.25 else ""
    semi_sync = weighted(chance, {SemiSync.OFF: 6, SemiSync.DEFAULT_TIMEOUT: 3, SemiSync.NO_TIMEOUT: 1})
    return Layout(
        "drawn",
        topology,
        chance.choice(list(Flavor)),
        SemiSync.OFF if durability else semi_sync,
        chance.choice(list(OptionFile)),
        stock_channels=chance.random() < 0.2,
        sync_binlog=int(chance.random() < 0.85),
        privileged_clients=chance.random() < 0.15,
        co_primary="r1" if chance.random() < 0.04 else "",
        fleet_policy=f"{durability} {rebuilds}".strip(),
    )


_FAMILIES: Final[Mapping[Family, Callable[[Scenario, random.Random], Scenario]]] = {
    Family.ANY: _any,
    Family.LOSS: _loss,
    Family.MISTAKES: _mistakes,
    Family.PROMOTION_BY_HAND: _promotion_by_hand,
    Family.RETURN_OF_PRIMARY: _return_of_primary,
    Family.POWER_CUT: _power_cut_after_promotion,
    Family.RARE_ROWS: _rare_row,
    Family.PLANNED_WORK: _planned_work,
    Family.IMPORT: _with_import,
    Family.STANDBY: _with_standby,
}
_WITH_REWINDS: Final = (Family.RETURN_OF_PRIMARY, Family.POWER_CUT)
_TABLES: Final = {
    Family.GATES: circumstances.GATES,
    Family.LEASE: circumstances.LEASES,
    Family.FENCE: circumstances.FENCES,
    Family.PROOF: circumstances.PROOFS,
    Family.CATCH_UP: circumstances.CATCH_UPS,
    Family.DRAIN: circumstances.DRAINS,
    Family.DEGRADATION: circumstances.DEGRADATIONS,
}

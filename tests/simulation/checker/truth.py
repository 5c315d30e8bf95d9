"""What all checks share: the clusters, the orders, the tally, and for how long conditions of the model have held."""

import math
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from services.recovery.core.model.recovery import Recovery
from services.shared.runtime.config.nodes import Service
from services.shared.topology.key import InstanceKey
from tests.simulation.checker.orders import Orders
from tests.simulation.checker.tally import Tally
from tests.simulation.cluster import Cluster
from tests.simulation.model.server import Server
from tests.simulation.model.session import Account
from tests.simulation.model.world import World
from tests.simulation.node import Node
from tests.simulation.scenario import Day

if TYPE_CHECKING:
    from tests.simulation.agent import Agent

NOTICE_S: Final = 0.5
"""A guard cannot know what has changed this shortly before an operation."""
REACTION_S: Final = 2.0
"""How long a leader that reaches a server may take to fence it."""
_RECONCILE_S: Final = 8.0
"""How long it may take to restore the settings of a primary that has restarted; other repairs come first."""


class Stopwatch:
    """Measures for how long conditions have held without a break."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._since_s: dict[Hashable, float] = {}

    def update(self, condition: Hashable, holds: object) -> float:
        """Record whether a condition holds now, and return its duration."""
        if holds:
            self._since_s.setdefault(condition, self._world.now_s)
        else:
            self._since_s.pop(condition, None)
        return self.duration_s(condition)

    def duration_s(self, condition: Hashable) -> float:
        """Return -1 if it does not hold."""
        return self._world.now_s - self._since_s.get(condition, self._world.now_s + 1)


@dataclass(eq=False)
class Truth:
    """The state of a round, as only the simulator knows it.

    Attributes:
        leader: The node that holds the lease, if all its services run.
        last_fault_s: When a fault last began or ended.
        open_recoveries: The IDs of those that are open in the journal.
        in_doubt: Replicas to which primacy has sent the statement of a promotion, until it can know the result.
    """

    world: World
    clusters: Sequence[Cluster]
    nodes: Sequence[Node]
    agents: Mapping[Server, Agent]
    day: Day
    leader: Node | None = None
    last_fault_s: float = 0.0
    open_recoveries: dict[str, None] = field(default_factory=dict)
    in_doubt: set[Server] = field(default_factory=set)
    _noticed: set[tuple[Server, int]] = field(default_factory=set)

    def __post_init__(self) -> None:
        self.orders = Orders(self.world)
        self.tally = Tally(self.world, self.day)
        self.watch = Stopwatch(self.world)

    def cluster_of(self, server: Server) -> Cluster:
        return next(cluster for cluster in self.clusters if server in cluster.members)

    def server_named(self, endpoint: str) -> Server | None:
        return self.world.server_at(InstanceKey.parse(endpoint)) if ":" in endpoint else None

    def age_s(self, recovery: Recovery) -> float:
        return self.world.now_s - self.world.moment_of(recovery.start_time) if recovery.start_time else 0.0

    def observe(self) -> None:
        world, update = self.world, self.watch.update
        self.leader = next((node for node in self.nodes if all(map(node.runs, Service)) and node.leads), None)
        for node in self.nodes:
            update(("runs", node), all(map(node.runs, Service)))
            update(("no quorum", node), not self.has_quorum(node))
        self.in_doubt = {server for server in self.in_doubt if self.open_recoveries or self.is_silent(server)}
        for cluster in self.clusters:
            others = [member.host for member in cluster.members if member is not cluster.published]
            peers = [*(node.host for node in self.nodes), *others]
            hosts = [peer for peer in peers if self.leader is None or world.is_open(self.leader.host, peer)]
            for server in cluster.members:
                is_linked = all(world.is_open(host, server.host) for host in hosts)
                update(("reachable", server), server.runs and not server.stalled and is_linked)
                update(("down", server), not server.running)
                update(("agent", server), is_linked and self.has_agent(server))
                update(("writable", server), server.runs and server.admits(Account.APPLICATION))
                is_managed = self.may_act_on(server) and server.runs
                update(("managed", server), is_managed)
                # primacy changes no setting of a server that a person has promoted, until it is published.
                awaits_adoption = server is cluster.rightful and cluster.published not in (None, server)
                if update(("reconciled", server), is_managed and not awaits_adoption) > _RECONCILE_S:
                    self._noticed.add((server, server.process_id))

    def is_steady(self, server: Server, for_s: float) -> bool:
        """Return whether a server has been running, and reachable from all that the leader reaches, for a time."""
        return self.watch.duration_s(("reachable", server)) > for_s

    def reaches(self, server: Server) -> bool:
        """Return whether there is a leader, and packets pass between it and a server."""
        return self.leader is not None and self.world.is_open(self.leader.host, server.host)

    def is_silent(self, server: Server) -> bool:
        """Return whether the process of a server exists, and the leader gets no answer from it."""
        return server.running and not (server.runs and self.reaches(server))

    def has_quorum(self, node: Node) -> bool:
        """Return whether the consensus of a node runs, and reaches a majority."""
        members = (other for other in self.nodes if other.runs(Service.CONSENSUS))
        count = sum(self.world.is_open(node.host, other.host) for other in members)
        return node.runs(Service.CONSENSUS) and 2 * count > len(self.nodes)

    def may_act_on(self, server: Server) -> bool:
        """Return whether primacy is surely allowed and able to change a server."""
        is_allowed = not (self.orders.may_be_hands_off or self.orders.may_be_drained(str(server.key)))
        return is_allowed and self.reaches(server)

    def has_agent(self, server: Server) -> bool:
        process = self.agents[server].process if server in self.agents else None
        return process is not None and process.is_alive and not self.world.loop.is_paused(process)

    def is_noticed(self, server: Server, process_id: int) -> bool:
        """Return whether primacy has had the time to change the settings with which a process has started."""
        return (server, process_id) in self._noticed

    def is_undisturbed_since(self, time_s: float) -> bool:
        return self.last_fault_s <= time_s

    def is_unlimited(self) -> bool:
        """Return whether the policy may allow any loss."""
        return self.orders.most_lost == math.inf

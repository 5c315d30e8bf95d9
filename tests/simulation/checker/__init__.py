"""The judge of a round. It holds primacy to the operator's orders and to the truth of the model.

From primacy it takes only events: which operation reaches a server, and what is written to the replicated log. No
verdict, proof or message of primacy excuses anything. `docs/contributing/simulator.md` lists the violations.

    orders      what the operator has ordered             limits      the closed table of excuses
    truth       what all checks share                     tally       violations and counts

    losses      every missing write has a reason          writers     only the primary acknowledges
    promotions  the guards, the fence and the rescue      gates       whether primacy may act
    lease       only one node changes servers             replicas    rows of copies and rejoined servers
    liveness    when a repair is owed                     statements  whether what primacy states is true
    waits       a failover waits for a silent replica    purges      no purge strands a member

This module passes the events on to them, and keeps the ledger of each cluster.
"""

import asyncio
from collections.abc import Mapping, Sequence
from copy import replace
from typing import TYPE_CHECKING, Final

from primacy.recovery.v1 import health_pb2

from services.consensus.api.convert import recovery_to_proto
from services.consensus.core.state.commands import ClusterMember
from services.consensus.core.state.directory import PublishedPrimary
from services.consensus.core.state.machine import RECOVERY_LEASE, Machine
from services.ctl.failure import Exit
from services.recovery.core.model import operations as op
from services.recovery.core.model.recovery import AUTOMATIC, Recovery
from services.recovery.core.model.step import RecoveryKind
from services.recovery.messages.convert import record_from_proto
from services.shared.topology.key import InstanceKey
from services.shared.topology.role import Role
from tests.faults.claims import Violation
from tests.simulation.checker import replicas
from tests.simulation.checker.gates import Gates
from tests.simulation.checker.lease import Lease
from tests.simulation.checker.liveness import Liveness
from tests.simulation.checker.losses import Losses
from tests.simulation.checker.promotions import Promotions
from tests.simulation.checker.purges import Purges
from tests.simulation.checker.statements import Promotion, Statements, health_on
from tests.simulation.checker.tally import Check
from tests.simulation.checker.truth import REACTION_S, Truth
from tests.simulation.checker.waits import Waits
from tests.simulation.checker.writers import Writers
from tests.simulation.cluster import Cluster, Write
from tests.simulation.commands import Command
from tests.simulation.coverage import Coverage
from tests.simulation.model.data import Data, Transaction
from tests.simulation.model.server import Origin, Server
from tests.simulation.model.session import Account, Session
from tests.simulation.model.world import World
from tests.simulation.node import Node
from tests.simulation.scenario import Day

if TYPE_CHECKING:
    from tests.simulation.agent import Agent

_SAMPLE_S: Final = 0.5
_MISPLACED_S: Final = 20.0
_UNSEEN_S: Final = 10.0
"""Two poll intervals. A branch that was cut off this shortly before the last write looks like a promotion by hand."""


class Checker:
    """Receives the events of a round.

    Attributes:
        most_records: With this many changes of the journal, recoveries do not end.
    """

    def __init__(
        self, world: World, clusters: list[Cluster], nodes: Sequence[Node], agents: Mapping[Server, Agent], day: Day
    ) -> None:
        """Create a checker; the collections may be filled later."""
        self.truth = truth = Truth(world, clusters, nodes, agents, day)
        self.tally, self.violate, self.violations = truth.tally, truth.tally.violate, truth.tally.violations
        self.orders, self.open_recoveries, self.cluster_of = truth.orders, truth.open_recoveries, truth.cluster_of
        self.liveness, self.statements = Liveness(truth), Statements(truth)
        self._losses, self._writers, self._promotions = Losses(truth), Writers(truth), Promotions(truth)
        self._gates, self._lease, self._waits = Gates(truth), Lease(truth), Waits(truth)
        self.purges = Purges(truth)
        self.coverage = Coverage()
        self.most_records = 1500
        self._world, self._clusters = world, clusters
        self._applied_index = self.record_count = 0
        self._closed: set[str] = set()
        self._copied: set[Server] = set()
        """Servers that a rebuild has begun to change, until it attaches them."""
        self._hidden: dict[Server, bool] = {}
        """Servers that a person has promoted, and that are not published; True: no node could read it in time."""
        self._recorded: set[Server] = set()
        """Those that the record has had as `claimed` or `rival` since a time when the primary was down."""

    @property
    def is_runaway(self) -> bool:
        return self.record_count >= self.most_records

    @property
    def lost_count(self) -> int:
        return len(self._clusters[0].missing_rows)

    def is_healthy(self, cluster: Cluster, node: Node) -> bool:
        """Return whether a node calls a cluster healthy."""
        return health_on(node, cluster).verdict == health_pb2.VERDICT_HEALTHY

    # Time and faults.

    async def run(self) -> None:
        while True:
            await asyncio.sleep(_SAMPLE_S)
            self.observe()
            for cluster in self._clusters:
                if cluster.cluster_id:
                    self.statements.sample(cluster)
                    self._sample_standbys(cluster)
            self._world.changed()

    def on_fault(self) -> None:
        """Call this when a fault has begun or ended."""
        self.truth.last_fault_s = self._world.now_s
        for cluster in self._clusters:
            cluster.note_destroyed()
        self.observe()

    def observe(self) -> None:
        self.truth.observe()
        for cluster in self._clusters:
            if not self.open_recoveries and (primary := cluster.published) is not None:
                cluster.replaced -= {server for server in cluster.replaced if server.channel.receives_from(primary)}
                self._writers.observe_replicas(primary)
            self._end_hidden_promotion(cluster)
            self._promotions.observe(cluster)
            self._gates.observe(cluster)
        self._waits.observe(self._clusters[0])
        self.liveness.observe(self._clusters[0])

    def _sample_standbys(self, cluster: Cluster) -> None:
        misplacement = next(cluster.misplacements(), "")
        is_due = misplacement and not next(cluster.defects(), "") and all(map(self.truth.may_act_on, cluster.members))
        if self.truth.watch.update(("misplaced", cluster), is_due) > _MISPLACED_S:
            self.violate(Violation.NOT_SETTLED, misplacement)

    # Applications.

    def on_acknowledged(self, write: Write) -> None:
        server, cluster = write.server, self.cluster_of(write.server)
        may_write = server is cluster.rightful or server in self._promotions.unpublished
        is_complete = may_write and not cluster.lacking_on(server)
        if is_complete and self.truth.is_noticed(server, write.process_id):  # It has the settings that primacy wants.
            write = replace(write, is_after_restart=False)
        is_fenced = server in (cluster.published, *cluster.replaced) and server.data.channel is None
        if write.is_on_replica and server not in self._copied and (is_fenced or not server.release.mariadb):
            write = replace(write, is_on_replica=False)
        cluster.writes[write.row] = write
        if write.origin is Origin.PERSON and server is not cluster.published:
            cluster.given_up_by_sql.add(write.row)
        self._writers.judge(cluster, write, may_write=may_write)
        if is_complete and server is cluster.rightful:
            cluster.owed.add(write.row)
            if not write.is_after_restart and cluster.owed & cluster.destroyed:
                cluster.owed -= cluster.destroyed  # A later promotion is not the cause of their loss.
        elif not may_write and self.orders.may_be_forced:
            cluster.accept({write.row})  # The operator was warned of this split brain.
        elif not may_write:
            self._losses.on_stray_write(cluster, write)
            self.statements.on_stray_write(cluster, write)
        if write.is_routed:
            cluster.routed.append(write)
            if cluster is self._clusters[0]:
                self.liveness.on_routed_write(server)

    def on_interrupted(self, server: Server) -> None:
        """Record that a server has begun a short statement of a routed application, and has not completed it."""
        self.cluster_of(server).interrupted_s = self._world.now_s

    # Operators.

    def before_command(self, command: Command) -> None:
        self.orders.before(command)
        self.liveness.on_command()
        if (server := self.truth.server_named(command.target)) is None:
            return
        cluster = self.cluster_of(server)
        if self._switches_primary(command, server):
            self.orders.before_switch_of_primary(closes=command.values["value"] == "on")
        keeps_primary = {"acknowledge": "setback", "adopt": "accept_loss"}.get(command.name)
        if keeps_primary is not None and command.values[keeps_primary] and server is cluster.published:
            cluster.accept(cluster.writes.keys() - server.data.rows)
        elif command.name in (
            "server relocate",
            "server replication reset",
            "server replication stop",
            "server read-only",
        ):
            cluster.touched.add(server)

    def after_command(self, command: Command, exit_code: Exit) -> None:
        self.orders.after(command, exit_code)
        if exit_code is not Exit.OK or (server := self.truth.server_named(command.target)) is None:
            return
        cluster = self.cluster_of(server)
        if self._switches_primary(command, server):
            self.orders.after_switch_of_primary(closes=command.values["value"] == "on")
        elif command.name == "adopt" and self.orders.accepted_successor and server is cluster.published:
            self.orders.accepted_successor = ""  # No publication has used it up: the operator has kept the primary.
            cluster.accept(cluster.writes.keys() - server.data.rows)
            cluster.promote(server)
        elif command.name == "server read-only" and command.values["value"] == "on" and not command.values["plan"]:
            primary = cluster.published
            if primary is not None and server is cluster.rightful and not cluster.lacking_on(primary):
                cluster.promote_by_sql(primary)  # The operator has undone a promotion by hand.
        elif command.name == "server forget":
            cluster.forgotten |= {server} if server.is_gone else set()
            cluster.accept(
                server.data.rows.difference(*(other.data.rows for other in cluster.members if other is not server))
            )
        elif command.name == "drain" and not command.values.get("plan"):
            self.statements.judge_drained(command.target)
        elif command.name == "undrain" and not command.values["force"]:
            self.statements.judge_undrained(server)
        elif command.name in ("server rejoin", "server rebuild"):
            cluster.touched.discard(server)

    def _switches_primary(self, command: Command, server: Server) -> bool:
        """Return whether a command closes or opens the first cluster. Beside another writer, `on` does neither."""
        cluster = self._clusters[0]
        if command.name != "server read-only" or command.values["plan"] or server is not cluster.published:
            return False
        tops = (member for member in cluster.members if member is not server and member.data.channel is None)
        return command.values["value"] == "off" or not any(top.runs and top.admits(Account.APPLICATION) for top in tops)

    def on_promoted_by_hand(self, server: Server) -> None:
        """Record that a person has made a server writable. That promotes it only while the primary takes no writes."""
        cluster = self.cluster_of(server)
        cluster.touched.add(server)
        primary = cluster.published
        is_beside_writer = primary is not None and primary.runs and primary.admits(Account.APPLICATION)
        if not is_beside_writer and server not in cluster.replaced and cluster.rightful is primary:
            cluster.promote_by_sql(server)
            self._hidden[server] = False

    def _awaits_adoption(self, cluster: Cluster, server: Server) -> bool:
        """Return whether primacy knows that a person has made a server writable in place of the dead primary."""
        is_promoted = server is cluster.rightful and server.origin is Origin.PERSON and not server.variables.read_only
        is_primary_dead = cluster.published is not None and not cluster.published.running
        return is_promoted and is_primary_dead and server in self._recorded

    def _end_hidden_promotion(self, cluster: Cluster) -> None:
        """Undo a person's promotion of a server that no node could read before the primary returned.

        primacy then keeps the primary, and reports the writes of the other server: see the limits in `roles.md`.
        """
        promoted, primary, truth = cluster.rightful, cluster.published, self.truth
        if promoted not in self._hidden or primary is None:
            return
        is_read = promoted.runs and promoted.origin is Origin.PERSON and truth.reaches(promoted)
        is_visible = is_read and truth.may_act_on(promoted)
        if truth.watch.update(("visible", promoted), is_read and not primary.runs) > 2 * REACTION_S + 1:
            del self._hidden[promoted]
        elif primary.runs and truth.may_act_on(primary):
            self._hidden[promoted] |= not is_visible
            is_fence_due = promoted in self._recorded and primary.origin is Origin.START
            if self._hidden[promoted] and primary.admits(Account.APPLICATION) and not is_fence_due:
                del self._hidden[promoted]
                cluster.promote_by_sql(primary)

    # Changes by primacy: the `Witness`.

    def before_sending(self, host: str, key: InstanceKey, token: int, statement: str) -> None:
        self._lease.before_sending(host, key, token)
        server = self._world.server_at(key)
        is_replica = server is not None and server.variables.read_only and server.data.channel is not None
        if server is not None and is_replica and statement == op.SetReadOnly.__name__:
            self.truth.in_doubt |= {server} - {self.cluster_of(server).published}

    def after_pause(self, token: int) -> None:
        self._lease.on_arrival(token)

    def before_operation(self, session: Session, operation: op.Operation, recovery: Recovery | None) -> None:
        server, cluster = session.server, self.cluster_of(session.server)
        self._lease.before_operation(server, session.token)
        self._promotions.observe(cluster)
        if isinstance(operation, op.ChangeSource | op.StartRescue) or operation.enables_writes:
            self._writers.on_attached_or_opened(server)
            self._copied.discard(server)
            cluster.replaced.discard(server)
        if recovery is None:
            return
        if recovery.kind is RecoveryKind.REBUILD and operation == op.SetReadOnly(True, administrators=False):
            self._copied.add(server)
        self._gates.before_operation(cluster, server, recovery)
        if isinstance(operation, op.PurgeBinaryLogs):
            self.purges.before_purge(cluster, server, operation.oldest_kept, recovery)
        is_fence = (recovery.kind, recovery.started_by, recovery.failed) == (RecoveryKind.FENCE, AUTOMATIC, server.key)
        if is_fence and self._awaits_adoption(cluster, server) and not self.orders.may_be_closed:
            self.violate(Violation.POLICY_IGNORED, f"{server} is fenced, although a person has promoted it")
        if op.Threads.SQL in op.find_started_threads((operation,)):
            self._gates.before_applier_starts(server, recovery)
        if operation.enables_writes and self.orders.is_surely_closed and cluster is self._clusters[0]:
            self.violate(Violation.POLICY_IGNORED, f"{server} is made writable, although writes are closed")
        if operation.enables_writes and server.variables.read_only:
            self.observe()
            is_new = server is not cluster.published and server not in self._promotions.unpublished
            is_adopted = server in cluster.touched and recovery.requested_successor == server.key
            if is_new and recovery.started_by == AUTOMATIC and not is_adopted:
                self._gates.judge_need(cluster, recovery)
                self._waits.before_promotion(cluster, server, recovery)
            self._promotions.before_writes(cluster, server, recovery)
            self.statements.on_opened(server)

    def before_copy(self, server: Server, copy: Data) -> None:
        cluster = self.cluster_of(server)
        cluster.strays = [stray for stray in cluster.strays if stray is not server]
        replicas.judge_copy(self.truth, cluster, server, copy)
        self.purges.before_copy(server, copy)

    def before_cut(self, server: Server, tail: Sequence[Transaction]) -> None:
        replicas.judge_cut(self.truth, self.cluster_of(server), server, tail)

    # The replicated log.

    def on_applied(self, machine: Machine) -> None:
        if machine.mark.applied_index <= self._applied_index:
            return
        since, self._applied_index = self._applied_index, machine.mark.applied_index
        if (grant := machine.leases.newest(RECOVERY_LEASE)) is not None:
            self._lease.granted_token = grant.fencing_token
        for primary in machine.directory.changed_since(since):
            self._on_published(primary)
        for cluster in self._clusters:
            if machine.clusters.get(cluster.cluster_id).drain and not machine.journal.open_of(cluster.cluster_id):
                self.violate(Violation.NOT_DRAINED, f"the drain of {cluster.name} outlives its switchover")
            self._writers.on_recorded(cluster, is_degraded=bool(machine.clusters.get(cluster.cluster_id).degrade_ms))
            self._on_recorded(cluster, machine.clusters.get(cluster.cluster_id).members)
        for record in machine.journal.changed_since(since):
            self.record_count += 1
            if record.is_open:
                self.open_recoveries[record.recovery_id] = None
            elif record.recovery_id not in self._closed:
                self._closed.add(record.recovery_id)
                self.open_recoveries.pop(record.recovery_id, None)
                self._on_closed(record_from_proto(recovery_to_proto(record)).recovery)
        if self.is_runaway:
            self.violate(Violation.NOT_SETTLED, f"recoveries were recorded {self.most_records} times in one round")
        self._world.changed()

    def _on_recorded(self, cluster: Cluster, members: Sequence[ClusterMember]) -> None:
        promoted, primary = cluster.rightful, cluster.published
        contenders = {member.endpoint for member in members if member.role in (Role.CLAIMED, Role.RIVAL)}
        if str(promoted.key) not in contenders:
            self._recorded.discard(promoted)
        elif primary is not None and not primary.running:
            self._recorded.add(promoted)

    def _on_published(self, entry: PublishedPrimary) -> None:
        endpoint = InstanceKey(entry.host, entry.port)
        server = self._world.server_at(endpoint)
        cluster = next((cluster for cluster in self._clusters if cluster.cluster_id == entry.cluster_id), None)
        if cluster is None and server is not None and not self.cluster_of(server).cluster_id:
            cluster = self.cluster_of(server)
        if cluster is None or (cluster.epoch, cluster.endpoint) == (entry.epoch, endpoint):
            return
        self._world.note(f"  published {endpoint.host}{'' if entry.recovery_id else ' without a recovery'}")
        if server is not None and server not in cluster.members:
            self._take_back(cluster, self.cluster_of(server))
        if server is not None and server in cluster.members and cluster.cluster_id:
            self._on_promoted(cluster, server, entry.recovery_id)
        cluster.cluster_id, cluster.endpoint, cluster.epoch = entry.cluster_id, endpoint, entry.epoch
        cluster.is_restored = False

    def _on_promoted(self, cluster: Cluster, server: Server, recovery_id: str) -> None:
        replaced, accepted = cluster.published, self.orders.accepted_successor
        if is_accepted := bool(accepted) and self.truth.server_named(accepted) in (server, replaced, None):
            cluster.accept(cluster.writes.keys() - server.data.rows)
        self.orders.accepted_successor = ""
        if server is not replaced:
            self.orders.on_promoted(str(server.key))
        if not (is_by_primacy := server in self._promotions.unpublished):
            self._promotions.judge_avoidable_loss(cluster, server, REACTION_S, is_automatic=True)
        if not recovery_id:
            self._losses.on_continued(cluster, server)
        lost = [write for write in self._losses.on_promoted(cluster, server) if write.row in cluster.owed]
        self.tally.count(Check.PROMOTION)
        if lost:
            self.tally.count(Check.PROMOTION_WITH_A_TRUE_LOSS)
        self._gates.on_promoted(cluster, lost, recovery_id)
        process_id = replaced.process_id if replaced else 0
        inherited = frozenset(server.data.history)
        promotion = Promotion(recovery_id, replaced, process_id, lost, is_by_primacy, is_accepted, inherited)
        self.statements.on_promoted(cluster, promotion)
        if replaced is not None and replaced is not server:
            self._writers.on_replaced(replaced)
            if (
                replaced.data.channel is None
                or replaced.data.channel.source != server.key
                or replaced.channel.is_stopped
            ):
                cluster.replaced.add(replaced)
        self._hidden.clear()
        self.truth.in_doubt.difference_update(cluster.members)
        self._promotions.unpublished.difference_update(cluster.members)
        cluster.promote(server)

    def _take_back(self, cluster: Cluster, branch: Cluster) -> None:
        """End a branch that primacy had to take for the successor of a primary that failed at the same time."""
        last_write_s = max((write.time_s for write in cluster.writes.values()), default=0.0)
        if not branch.cluster_id and last_write_s < branch.split_s + _UNSEEN_S:
            self._clusters.remove(branch)
            cluster.members += branch.members
            cluster.writes |= branch.writes
            cluster.promote_by_sql(branch.rightful)
            branch.members = []

    def _on_closed(self, recovery: Recovery) -> None:
        cluster = next((cluster for cluster in self._clusters if cluster.cluster_id == recovery.cluster_id), None)
        is_promotion = cluster is not None and self.statements.has_published(cluster, recovery)
        successor = f" -> {recovery.successor.host}" if is_promotion and recovery.successor else ""
        claim = f", loss {recovery.loss.state.value}" if is_promotion and recovery.loss else ""
        result = f"{recovery.kind.value} of {recovery.failed.host}{successor}: {recovery.state.value}{claim}"
        self._world.note(f"  {result}", recovery.error[:160])
        self.coverage.count_recovery(recovery)
        if cluster is None:
            return
        self._gates.on_closed(cluster, recovery)
        self.statements.on_closed(cluster, recovery)
        if cluster is self._clusters[0]:
            self.liveness.on_closed(recovery)
        server = self._world.server_at(recovery.failed)
        if recovery.kind.attaches and recovery.state.succeeded and server is not None:
            replicas.judge_attached(self.truth, cluster, server, recovery)

    # The end of the round.

    def lacks_semi_sync(self, cluster: Cluster) -> bool:
        return self._writers.lacks_semi_sync(cluster)

    def check_whole(self, cluster: Cluster) -> None:
        """After the remedies, the cluster is whole, lacks no write without a reason, and has its durability."""
        self.tally.count(Check.WHOLE_CLUSTER)
        if defects := "; ".join(cluster.defects()):
            self.violate(Violation.USELESS_REMEDY, f"after all remedies, {defects}")
        else:
            self._losses.on_continued(cluster, cluster.rightful)
            if self.lacks_semi_sync(cluster):
                self.violate(Violation.NOT_DURABLE, f"commits on {cluster.rightful} no longer wait for a replica")

    def finish(self) -> None:
        for cluster in self._clusters:
            self._losses.finish(cluster)

"""Judges the moment at which primacy makes a server writable, or publishes one that a person has promoted."""

from services.recovery.core.model.recovery import AUTOMATIC, Recovery
from services.recovery.core.model.step import RecoveryKind
from tests.faults.claims import Violation
from tests.simulation.checker.limits import Limit
from tests.simulation.checker.tally import Check
from tests.simulation.checker.truth import NOTICE_S, Truth
from tests.simulation.cluster import Cluster
from tests.simulation.model.data import is_report
from tests.simulation.model.server import Origin, Server
from tests.simulation.model.session import Account


class Promotions:
    """The two guards, the rescue, and the parts of the policy that concern the successor.

    Attributes:
        unpublished: Servers that primacy has made writable, until the published primary responds and is open again.
    """

    def __init__(self, truth: Truth) -> None:
        self._truth = truth
        self.unpublished: set[Server] = set()
        self._opened_by: dict[Server, str] = {}
        """The ID of the recovery that has last made each server writable."""
        self._received: dict[Server, set[int | None]] = {}
        """The rows that a relay log has had, and that only a statement of primacy can have deleted."""

    def observe(self, cluster: Cluster) -> None:
        primary = cluster.published
        is_open = primary is not None and primary.runs and primary.admits(Account.APPLICATION)
        if primary is not None and is_open and not self._truth.is_silent(primary):
            self.unpublished.difference_update(cluster.members)
        for member in cluster.members:
            if member.runs and member not in cluster.touched and not member.channel.is_stuck:
                rows = {relayed.transaction.row for relayed in member.data.relay_log}
                self._received[member] = (self._received.get(member, set()) | rows) - member.data.rows
            else:
                self._received.pop(member, None)

    def before_writes(self, cluster: Cluster, server: Server, recovery: Recovery) -> None:
        age_s, old = self._truth.age_s(recovery), cluster.published
        is_automatic = recovery.started_by == AUTOMATIC
        self._judge_single_writer(cluster, server, age_s)
        self._judge_known_writers(cluster, server, recovery)
        is_forced = recovery.kind is RecoveryKind.FORCED_TAKEOVER and recovery.requested_successor == server.key
        self.judge_avoidable_loss(cluster, server, age_s, is_automatic=is_automatic, is_forced=is_forced)
        if (
            old is not None
            and old is not server
            and server not in self.unpublished
            and recovery.kind.begins_with_freeze
        ):
            self._judge_fence(old, server)
            self._judge_rescue(cluster, old, server, age_s)
            self._judge_choice(cluster, old, server, is_named=not is_automatic and bool(recovery.requested_successor))
        self.unpublished.add(server)
        self._opened_by[server] = recovery.recovery_id

    def _steady_others(self, cluster: Cluster, server: Server, age_s: float) -> list[Server]:
        """Return the other members that every reading of a recovery must have shown."""
        known = (member for member in cluster.members if member is not server and member not in cluster.strays)
        return [member for member in known if self._truth.is_steady(member, age_s + NOTICE_S)]

    def _judge_single_writer(self, cluster: Cluster, server: Server, age_s: float) -> None:
        for member in self._steady_others(cluster, server, age_s):
            is_writer = not member.channel.replicates or member is cluster.published
            if is_writer and self._truth.watch.duration_s(("writable", member)) > NOTICE_S:
                evidence = f"{server} is made writable beside {member}"
                self._truth.tally.violate(Violation.SECOND_WRITER_ENABLED, evidence)

    def _judge_known_writers(self, cluster: Cluster, server: Server, recovery: Recovery) -> None:
        """Judge the writers that primacy knows without a reading: a primary that responds, and its own candidates.

        Only a later command of an operator overrides a promotion whose result is unknown.
        """
        truth = self._truth
        for member in cluster.members:
            if member is server or not (member.running and member.admits(Account.APPLICATION)):
                continue
            if member is cluster.published:
                known_s = min(truth.watch.duration_s((state, member)) for state in ("managed", "writable"))
                is_known = known_s > truth.age_s(recovery) + NOTICE_S
            else:
                is_overridden = recovery.started_by != AUTOMATIC and self._opened_by.get(member) != recovery.recovery_id
                is_known = member in self.unpublished and member.origin is Origin.PRIMACY and not is_overridden
            if is_known:
                truth.tally.violate(Violation.SECOND_WRITER_ENABLED, f"{server} is made writable beside {member}")

    def judge_avoidable_loss(
        self, cluster: Cluster, server: Server, age_s: float, *, is_automatic: bool, is_forced: bool = False
    ) -> None:
        """Require that a new primary has every owed write that a reachable member has executed or received.

        Args:
            is_forced: An operator has named it in a forced failover.
        """
        tally = self._truth.tally
        lacking = (cluster.owed | cluster.passed_over) - cluster.accepted - server.data.rows
        for member in (server, *self._steady_others(cluster, server, age_s)) if lacking else ():
            if not (rows := lacking & (member.data.rows | self._received.get(member, set()))):
                continue
            has_no_choice = cluster.lacking_on(member) or server is cluster.rightful or is_forced  # A person's choice.
            is_filtered = server.has_filter and all(map(is_report, rows)) and has_no_choice
            is_replaced = member.data.channel is None and member not in (server, cluster.published, cluster.rightful)
            if (member.has_filter and not server.has_filter) or is_filtered:
                tally.count(Limit.REPLICATION_FILTERS)
            elif is_replaced and not is_automatic:
                tally.count(Limit.A_REPLACED_PRIMARY_IS_NO_DONOR)
            else:
                is_chosen = member is cluster.rightful and member not in (cluster.published, server)
                evidence = f"{server} becomes the primary without {len(rows)} acknowledged writes that {member} had"
                tally.violate(Violation.SECOND_PROMOTION if is_chosen else Violation.AVOIDABLE_LOSS, evidence)

    def _judge_fence(self, old: Server, server: Server) -> None:
        if all(policy.fence_required for policy in self._truth.orders.policies):
            self._truth.tally.count(Check.REQUIRED_FENCE)
            if not old.is_fenced:
                evidence = f"{server} is made writable, although {old} has not had the required fence"
                self._truth.tally.violate(Violation.POLICY_IGNORED, evidence)

    def _judge_rescue(self, cluster: Cluster, old: Server, server: Server, age_s: float) -> None:
        """Require the writes in the binary log of a primary that has ended, if its agent could serve them."""
        truth = self._truth
        has_agent = truth.watch.duration_s(("agent", old)) > age_s + 3 and truth.is_steady(server, age_s + NOTICE_S)
        is_intact = (
            not (old.running or old.has_lost_data or old.data.purged) and old.start_s < truth.world.now_s - age_s
        )
        has_time = all(age_s < policy.rescue_timeout.total_seconds() for policy in truth.orders.policies)
        if (
            has_agent
            and has_time
            and is_intact
            and not any(member.has_filter for member in cluster.members)
            and not cluster.touched
        ):
            truth.tally.count(Check.RESCUE)
            if rows := cluster.lacking_on(server) & old.data.rows:
                evidence = f"{server} is made writable without {len(rows)} writes that the agent of {old} could serve"
                truth.tally.violate(Violation.NOT_RESCUED, evidence)

    def _judge_choice(self, cluster: Cluster, old: Server, server: Server, *, is_named: bool) -> None:
        truth = self._truth
        is_elsewhere = truth.world.sites[old.host] != truth.world.sites[server.host]
        if all(policy.ignores(server.host) for policy in truth.orders.policies):
            truth.tally.violate(Violation.POLICY_IGNORED, f"{server} is promoted, although the policy excludes it")
        elif (standby := cluster.standby_of(server)) and not is_named:
            evidence = f"{server} of the standby {standby} is promoted without a request"
            truth.tally.violate(Violation.POLICY_IGNORED, evidence)
        elif (
            is_elsewhere and not is_named and all(policy.prevent_cross_data_center for policy in truth.orders.policies)
        ):
            truth.tally.violate(Violation.POLICY_IGNORED, f"{server} is promoted in another site than {old}")

"""Judges each acknowledged write: only the primary acknowledges, with all earlier writes, and as durably as ordered."""

from collections import defaultdict
from typing import Final

from tests.faults.claims import Violation
from tests.simulation.checker.tally import Check
from tests.simulation.checker.truth import REACTION_S, Truth
from tests.simulation.cluster import Cluster, Write
from tests.simulation.model.server import Origin, Server

_ON_REPLICA_S: Final = 12.0
"""Two probes: after them, writes on a read-only server are noticed, and so is a fence that a person has lifted."""
_WRITING_S: Final = 3.0
"""A server that has acknowledged a write within this time counts as a writer."""
_GATED_S: Final = 55.0
"""An agent unblocks the port a minute after the restart of its server, whether that is fenced or not."""


class Writers:
    """The checks of single writes."""

    def __init__(self, truth: Truth) -> None:
        self._truth = truth
        self._written_s: dict[Server, float] = {}
        self._wrong_since_s: dict[Server, float] = {}
        """The first of the consecutive writes of each server that it should have refused."""
        self._forked_rows: set[int] = set()
        """Owed rows that only forked members have, through no fault of primacy."""
        self._strict_clusters: set[Cluster] = set()
        """Those that have met their strict policy."""
        self._single_copies: defaultdict[Cluster, list[Write]] = defaultdict(list)
        """The writes that no replica had when a degraded primary acknowledged them."""
        self._blocked: dict[Server, int] = {}
        """Replaced primaries whose agents have blocked their ports, each with the start of its host."""

    def is_writing(self, server: Server) -> bool:
        return self._truth.world.now_s - self._written_s.get(server, 0) < _WRITING_S

    def on_replaced(self, server: Server) -> None:
        if server.blocked_until_s > self._truth.world.now_s:
            self._blocked[server] = server.boot_id

    def on_attached_or_opened(self, server: Server) -> None:
        self._blocked.pop(server, None)

    def observe_replicas(self, primary: Server) -> None:
        """Expect no blocked port of a server that was fenced and replicates through the channel that it has kept."""
        for server in list(self._blocked):
            if server.origin is Origin.PRIMACY and server.variables.read_only and server.channel.receives_from(primary):
                self.on_attached_or_opened(server)

    def judge(self, cluster: Cluster, write: Write, *, may_write: bool) -> None:
        """Judge a write; `may_write`: its server is the primary, or primacy is promoting it."""
        server, now_s = write.server, self._truth.world.now_s
        lacking = self._lacking_on_primary(cluster) if server is cluster.rightful else set()
        if not self.is_writing(server) or (may_write and not lacking):
            self._wrong_since_s.pop(server, None)
        self._written_s[server] = now_s
        if may_write and not lacking:
            self._judge_durability(cluster, write)
        elif write.origin is Origin.PERSON and server not in cluster.replaced:
            return
        elif server is cluster.published or server not in cluster.strays:
            self._judge_blocked_port(write)
            self._judge_reaction(cluster, write, len(lacking))

    def _lacking_on_primary(self, cluster: Cluster) -> set[int]:
        """Return the owed rows for which the primary must be fenced.

        A fence serves the promotion of a member that has them. If each of those has received writes of the set-back
        primary while primacy could not act, all are forked, and the primary stays: see `drift.md`.
        """
        primary = cluster.rightful
        lacking = cluster.lacking_on(primary)
        if lacking and self._truth.watch.duration_s(("managed", primary)) < 0:
            written = {row for row in primary.data.rows & cluster.writes.keys() if row > max(lacking)}
            holders = [member for member in cluster.members if member.data.rows & lacking]
            if holders and all(holder.data.rows & written for holder in holders):
                self._forked_rows |= lacking
        return lacking - self._forked_rows

    def on_recorded(self, cluster: Cluster, *, is_degraded: bool) -> None:
        """A degradation begins only if the policy allows it or it is a fact, and ends when a replica has its writes."""
        truth, was_degraded, cluster.is_degraded = self._truth, cluster.is_degraded, is_degraded
        if is_degraded == was_degraded:
            return
        truth.world.note(f"  {cluster.name} is {'degraded' if is_degraded else 'no longer degraded'}")
        if is_degraded and not (self._may_degrade or cluster.is_interrupted or _lacks_protection(cluster)):
            truth.tally.violate(Violation.POLICY_IGNORED, f"{cluster.name} is degraded without `--degrade-after`")
        cluster.is_interrupted &= is_degraded
        truth.orders.may_be_forced &= is_degraded
        for write in () if is_degraded else self._single_copies.pop(cluster, ()):
            holders = [member for member in cluster.members if member.data.has_received(write.transaction)]
            if holders == [cluster.published] and all(policy.is_strict for policy in truth.orders.policies):
                truth.tally.violate(Violation.NOT_DURABLE, f"the degradation ends, but only {holders[0]} has a write")

    @property
    def _may_degrade(self) -> bool:
        return any(policy.may_degrade for policy in self._truth.orders.policies)

    def lacks_semi_sync(self, cluster: Cluster) -> bool:
        """Return whether a primary with a replica is without the durability that it had, or that was ordered."""
        primary, durability = cluster.rightful, self._truth.orders.policies[-1].durability
        is_changed_by_hand = cluster.touched or primary.origin is Origin.PERSON
        is_configured = primary.option_file.replica_enabled and not durability and not is_changed_by_hand
        has_replica = any(
            member.channel.receives_from(primary) and not member.channel.is_held_up for member in cluster.members
        )
        is_expected = cluster in self._strict_clusters or is_configured
        return is_expected and has_replica and (cluster.is_degraded or not primary.variables.source_enabled)

    def _judge_reaction(self, cluster: Cluster, write: Write, lacking_count: int) -> None:
        truth, server = self._truth, write.server
        if server not in self._wrong_since_s:
            self._wrong_since_s[server] = truth.world.now_s
            truth.tally.count(Check.SECOND_WRITER)
        wrong_s = min(truth.world.now_s - self._wrong_since_s[server], truth.watch.duration_s(("managed", server)))
        if wrong_s <= (_ON_REPLICA_S if write.is_on_replica or write.origin is Origin.PERSON else REACTION_S):
            return
        if lacking_count:
            evidence = f"{server} acknowledges writes without {lacking_count} earlier ones that other members have"
            truth.tally.violate(Violation.SET_BACK_WRITER, evidence)
        else:
            violation = Violation.TWO_WRITERS if self.is_writing(cluster.rightful) else Violation.UNFENCED_WRITER
            truth.tally.violate(violation, f"{server} acknowledges writes, although {cluster.rightful} has replaced it")

    def _judge_blocked_port(self, write: Write) -> None:
        server = write.server
        was_unblocked = self._blocked.get(server) == server.boot_id and not server.blocked_until_s
        if was_unblocked and write.origin is Origin.START and write.time_s - server.start_s < _GATED_S:
            evidence = f"the port of the replaced primary {server} was unblocked before its fence"
            self._truth.tally.violate(Violation.UNFENCED_WRITER, evidence)

    def _judge_durability(self, cluster: Cluster, write: Write) -> None:
        truth, server = self._truth, write.server
        durabilities = {policy.durability for policy in truth.orders.policies}
        if not all(policy.is_strict and policy.mode == "act" for policy in truth.orders.policies):
            self._strict_clusters.discard(cluster)
            return
        own_site = {truth.world.sites.get(server.host)} if durabilities == {"strict-cross-site"} else set()
        is_durable = bool(write.replicated_sites - own_site)
        if is_durable and server.variables.source_enabled and server.variables.timeout_s > 86_400:
            self._strict_clusters.add(cluster)
        is_excused = write.is_after_restart or write.is_in_shutdown or write.origin is Origin.PERSON
        if cluster in self._strict_clusters and not is_excused:
            truth.tally.count(Check.STRICT_COMMIT)
            is_ordered = server.is_released_by_sql or truth.orders.may_be_forced
            if not is_durable and ((cluster.is_degraded and self._may_degrade) or is_ordered):
                self._single_copies[cluster].append(write)
            elif not is_durable:
                evidence = f"{server} acknowledges a write that no replica has, as {min(durabilities)} requires"
                truth.tally.violate(Violation.NOT_DURABLE, evidence)


def _lacks_protection(cluster: Cluster) -> bool:
    """Return whether the primary does not wait for replicas, or has completed a commit that no other member has."""
    primary = cluster.published or cluster.rightful
    others = [member.data for member in cluster.members if member is not primary]
    relayed = {entry.transaction.row for data in others for entry in data.relay_log}
    waiting = {transaction.row for transaction in primary.data.prepared}
    single_copies = primary.data.rows.difference(waiting, relayed, *(data.rows for data in others))
    return bool(single_copies) or not (primary.variables.source_enabled and primary.semi_sync_on)

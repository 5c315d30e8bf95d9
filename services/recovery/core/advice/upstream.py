"""Advice for a channel on which the primary imports from outside its cluster. Pure."""

from __future__ import annotations

from typing import Final

from services.recovery.core.advice import dry_runs
from services.recovery.core.advice.problem import Problem, is_primary, reported_channel
from services.recovery.core.decision.decision import DecisionInput
from services.recovery.core.model import advised
from services.recovery.core.model.step import RecoveryKind
from services.shared.advice.advice import (
    NO_ADVICE,
    Advice,
    ByHand,
    WaitUntil,
)
from services.shared.replication.upstreams import channel_of, described, why_immovable
from services.shared.topology.channel import (
    BINLOG_UNAVAILABLE,
    ReplicationChannel,
    UpstreamState,
)
from services.shared.topology.instance import Instance

_CONTINUES: Final = "moves that channel to the primary"


def of_unaccepted_upstream(problem: Problem, server: Instance, known: DecisionInput) -> Advice:
    cluster, channel = known.cluster, reported_channel(problem, server)
    accept = advised.accept_upstream(dry_runs.cluster_name(known), problem.channel)
    state = next((upstream.state for upstream in cluster.upstreams if upstream.channel.name == problem.channel), None)
    remove = Advice.of(advised.remove_upstream(dry_runs.cluster_name(known), problem.channel))
    if cluster.record is None:
        return problem.manual.then(accept) or remove
    if state is UpstreamState.REMOVED:
        return _until_moved(server, known, "primacy has deleted it")
    if channel is None:
        return Advice.of(accept.that(_CONTINUES)) | remove
    if not is_primary(server, known):
        return _continuation(known, server, channel, _CONTINUES)
    if why_immovable(channel, server, cluster.servers):
        return problem.manual.then(accept) or remove
    is_changed = state is UpstreamState.ACCEPTED
    return problem.manual | Advice.of(accept.that("keeps the present options") if is_changed else accept)


def of_stopped_upstream(problem: Problem, primary: Instance, known: DecisionInput) -> Advice:
    channel, name = reported_channel(problem, primary), dry_runs.cluster_name(known)
    remove = Advice.of(advised.remove_upstream(name, problem.channel))
    if channel is None:
        return _until_moved(primary, known, "primacy has created it") | remove
    if channel.io_errno in BINLOG_UNAVAILABLE:
        return problem.manual.then(advised.accept_upstream(name, problem.channel)) | remove
    if channel.replicating:
        return problem.manual
    start = dry_runs.start_channel(channel.name, primary, known)
    return problem.manual.then(*start.steps) or (start and start | remove)


def _until_moved(server: Instance, known: DecisionInput, event: str) -> Advice:
    gate = dry_runs.gate_before(known, RecoveryKind.UPSTREAM, server.key) if known.cluster.record else NO_ADVICE
    return gate or Advice.of(WaitUntil(event))


def acceptance_of_imports(known: DecisionInput, server: Instance) -> Advice:
    """Return what comes before the rejoin or the rebuild of a server with an import that was only found; else nothing.

    No request follows it: primacy may then attach the server by itself, and no dry run gets past that channel.
    """
    for upstream in known.cluster.upstreams:
        channel = channel_of(server, upstream) if upstream.state is UpstreamState.FOUND else None
        if channel is not None:
            effect = f"moves its external channel to the primary, so that {server.key} can become a replica"
            return _continuation(known, server, channel, effect)
    return NO_ADVICE


def _continuation(known: DecisionInput, server: Instance, channel: ReplicationChannel, effect: str) -> Advice:
    """Return how an import that has stayed on a former primary moves to the present one, or else ends."""
    why = why_immovable(channel, server, known.cluster.servers)
    corrections = [ByHand(f"correct {described(channel)} on {server.key}, because {why}")] if why else []
    accept = advised.accept_upstream(dry_runs.cluster_name(known), channel.name).that(effect)
    return Advice.of(*corrections, accept) | Advice.of(
        advised.remove_upstream(dry_runs.cluster_name(known), channel.name)
    )

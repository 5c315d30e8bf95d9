"""Advice for an upstream: a channel on which the primary replicates from outside its cluster. Pure."""

from typing import Final

from services.recovery.core.model import advised
from services.recovery.core.model.step import RecoveryKind
from services.recovery.core.rules.advice import dry_runs
from services.recovery.core.rules.advice.problem import Problem, find_reported_channel, is_primary
from services.recovery.core.rules.decision.decision import DecisionInput
from services.shared.advice.advice import NO_ADVICE, Advice, ByHand, WaitUntil
from services.shared.replication.upstreams import channel_of, described, why_immovable
from services.shared.topology.channel import ReplicationChannel, UpstreamState
from services.shared.topology.instance import Instance

_CONTINUES: Final = "moves that channel to the primary"


def advise_unaccepted_upstream(problem: Problem, server: Instance, inputs: DecisionInput) -> Advice:
    """Advise accepting or removing an upstream that is new or has changed, or waiting if its removal is pending."""
    cluster, channel = inputs.cluster, find_reported_channel(problem, server)
    accept = advised.accept_upstream(dry_runs.get_cluster_name(inputs), problem.channel)
    state = next((upstream.state for upstream in cluster.upstreams if upstream.channel.name == problem.channel), None)
    remove = Advice.of(advised.remove_upstream(dry_runs.get_cluster_name(inputs), problem.channel))
    if cluster.record is None:
        return problem.manual.then(accept) or remove
    if state is UpstreamState.REMOVED:
        return _advise_waiting_for_move(server, inputs, "primacy has deleted that channel")
    if channel is None:
        return Advice.of(accept.that(_CONTINUES)) | remove
    if not is_primary(server, inputs):
        return _advise_moving_upstream(inputs, server, channel, _CONTINUES)
    if why_immovable(channel, server, cluster.servers):
        return problem.manual.then(accept) or remove
    is_changed = state is UpstreamState.ACCEPTED
    return problem.manual | Advice.of(accept.that("accepts the channel's current options") if is_changed else accept)


def advise_stopped_upstream(problem: Problem, primary: Instance, inputs: DecisionInput) -> Advice:
    channel, name = find_reported_channel(problem, primary), dry_runs.get_cluster_name(inputs)
    remove = Advice.of(advised.remove_upstream(name, problem.channel))
    if channel is None:
        return _advise_waiting_for_move(primary, inputs, "primacy has created that channel") | remove
    if channel.source_lacks_binlogs:
        return problem.manual.then(advised.accept_upstream(name, problem.channel)) | remove
    if channel.replicating:
        return problem.manual
    start = dry_runs.advise_channel_start(channel.name, primary, inputs)
    # `then` leaves empty advice empty. Without manual work, a removal is offered only beside a possible start.
    return problem.manual.then(*start.steps) or (start and start | remove)


def _advise_waiting_for_move(server: Instance, inputs: DecisionInput, event: str) -> Advice:
    gate = (
        dry_runs.advise_opening_gate(inputs, RecoveryKind.UPSTREAM, server.key) if inputs.cluster.record else NO_ADVICE
    )
    return gate or Advice.of(WaitUntil(event))


def advise_accepting_upstream(inputs: DecisionInput, server: Instance) -> Advice:
    """Advise accepting a server's unaccepted upstream, which would otherwise block its rejoin or rebuild.

    No rejoin command follows: primacy may then attach the server automatically, and no dry run can pass before.
    """
    for upstream in inputs.cluster.upstreams:
        channel = channel_of(server, upstream) if upstream.state is UpstreamState.FOUND else None
        if channel is not None:
            effect = f"moves its external channel to the primary, so that {server.key} can become a replica"
            return _advise_moving_upstream(inputs, server, channel, effect)
    return NO_ADVICE


def _advise_moving_upstream(
    inputs: DecisionInput, server: Instance, channel: ReplicationChannel, effect: str
) -> Advice:
    """Advise moving an upstream from a former primary to the current one, or else removing it."""
    why = why_immovable(channel, server, inputs.cluster.servers)
    corrections = [ByHand(f"correct {described(channel)} on {server.key}, because {why}")] if why else []
    accept = advised.accept_upstream(dry_runs.get_cluster_name(inputs), channel.name).that(effect)
    return Advice.of(*corrections, accept) | Advice.of(
        advised.remove_upstream(dry_runs.get_cluster_name(inputs), channel.name)
    )

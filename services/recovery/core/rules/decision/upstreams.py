"""Records upstreams (channels from outside the cluster), and finds members whose channels differ from them. Pure."""

from collections.abc import Iterator
from copy import replace

from services.recovery.core.model.step import RecoveryKind
from services.recovery.core.procedures.changes.upstream import upstream_steps
from services.recovery.core.rules.decision.decision import Action, DecisionInput, Row
from services.shared.replication.upstreams import channel_of, options_of
from services.shared.topology.channel import Upstream, UpstreamState
from services.shared.topology.role import Role


def find_upstreams_to_record(inputs: DecisionInput) -> tuple[Upstream, ...] | None:
    """Return the upstreams to store after a probe; None if they are unchanged.

    Once an operator has accepted an upstream, probes no longer update its options: a changed host would receive the
    channel's password. An upstream that was never accepted stays recorded after its primary is replaced, so that
    primacy can report that the import has ended.
    """
    record, primary = inputs.cluster.record, inputs.primary
    if record is None or primary.reading is None or not (record.upstreams or primary.reading.upstreams):
        return None
    upstreams = {upstream.channel.name: upstream for upstream in record.upstreams}
    is_working = inputs.cluster.is_led and not primary.has_restarted  # A restart or a fence stops threads, too.
    for channel in primary.reading.upstreams:
        upstream = upstreams.get(channel.name)
        if upstream is None or upstream.state is UpstreamState.FOUND:
            upstream = Upstream(options_of(channel), server_uuid=record.server_uuid)
        upstreams[channel.name] = replace(upstream, stopped=channel.is_stopped_by_hand) if is_working else upstream
    servers = inputs.cluster.servers

    def has_ended(upstream: Upstream) -> bool:
        """Return whether to drop an upstream: no server has its channel, and it was given up.

        An operator gives it up with a command or, if it was never accepted, by deleting the channel on the working
        primary on which it was found.
        """
        is_deleted = upstream.state is UpstreamState.FOUND and is_working and upstream.server_uuid == record.server_uuid
        is_given_up = is_deleted or upstream.state is UpstreamState.REMOVED
        return is_given_up and not any(channel_of(server, upstream) for server in servers)

    kept = tuple(upstream for _, upstream in sorted(upstreams.items()) if not has_ended(upstream))
    return None if kept == record.upstreams else kept


def request_upstream_repairs(inputs: DecisionInput) -> Iterator[Action]:
    """Yield an action for each member whose channels from outside the cluster do not fit its role, the primary first.

    Skip a former primary until it is fenced: such a channel cannot be stopped while a commit waits for semi-sync
    replicas that have left. Skip the primary while it has a stray channel from a member, which could deliver the same
    transactions twice.
    """
    upstreams, primary = inputs.cluster.upstreams, inputs.primary
    for server in (primary, *inputs.cluster.responding) if upstreams else ():
        if server.reading is None or server.role is Role.DEPOSED:
            continue
        is_ready = server is not primary or inputs.cluster.may_import(server.reading)
        if is_ready and upstream_steps(server.reading, inputs.cluster, is_primary=server is primary):
            reason = "its upstreams differ from the record"
            yield inputs.build_action(Row.RECONCILIATION, RecoveryKind.UPSTREAM, server.key, reason, primary.key)

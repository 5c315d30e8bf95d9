"""Records upstreams (channels from outside the cluster), and finds members whose channels differ from them. Pure."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from services.recovery.core.decision.decision import Action, DecisionInput, Row
from services.recovery.core.model.step import RecoveryKind
from services.recovery.core.procedures.upstream import upstream_steps
from services.shared.replication.upstreams import channel_of, is_stopped_by_hand, options_of
from services.shared.topology.channel import Upstream, UpstreamState
from services.shared.topology.role import Role


def upstreams_to_record(known: DecisionInput) -> tuple[Upstream, ...] | None:
    """Return the upstreams of the record as the readings show them; None: they are unchanged.

    Only an operator changes the options of an accepted upstream, because the nodes send a password to its source. An
    upstream that was found but never accepted stays recorded after its primary is replaced, so that the end of the
    import is reported.
    """
    record, primary = known.cluster.record, known.primary
    if record is None or primary.reading is None or not (record.upstreams or primary.reading.upstreams):
        return None
    upstreams = {upstream.channel.name: upstream for upstream in record.upstreams}
    is_working = known.cluster.is_led and not primary.has_restarted  # A restart or a fence stops threads, too.
    for channel in primary.reading.upstreams:
        upstream = upstreams.get(channel.name)
        if upstream is None or upstream.state is UpstreamState.FOUND:
            upstream = Upstream(options_of(channel), server_uuid=record.server_uuid)
        upstreams[channel.name] = replace(upstream, stopped=is_stopped_by_hand(channel)) if is_working else upstream
    servers = known.cluster.servers

    def has_ended(upstream: Upstream) -> bool:
        is_deleted = upstream.state is UpstreamState.FOUND and is_working and upstream.server_uuid == record.server_uuid
        is_given_up = is_deleted or upstream.state is UpstreamState.REMOVED
        return is_given_up and not any(channel_of(server, upstream) for server in servers)

    kept = tuple(upstream for _, upstream in sorted(upstreams.items()) if not has_ended(upstream))
    return None if kept == record.upstreams else kept


def upstream_calls(known: DecisionInput) -> Iterator[Action]:
    """Yield an action for each member whose upstream channels do not match its role, the primary first.

    A `deposed` member must be fenced first: its import cannot be stopped while a commit waits for replicas that have
    left. A restored channel of the primary must be removed first: see `Cluster.may_import`.
    """
    upstreams, primary = known.cluster.upstreams, known.primary
    for server in (primary, *known.cluster.responding) if upstreams else ():
        if server.reading is None or server.role is Role.DEPOSED:
            continue
        is_ready = server is not primary or known.cluster.may_import(server.reading)
        if is_ready and upstream_steps(server.reading, known.cluster, is_primary=server is primary):
            reason = "its upstreams differ from the record"
            yield known.action(Row.RECONCILIATION, RecoveryKind.UPSTREAM, server.key, reason, primary.key)

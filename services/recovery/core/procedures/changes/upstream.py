"""Keeps the upstreams of a cluster on its primary, and on no other member. Pure.

An upstream is a channel from a source outside the cluster, and the primary imports through it. It continues on another
server by GTID, without a gap or a duplicate. A promotion moves the upstreams itself. This procedure does what the
promotion had to leave out, for example on a former primary that returns.
"""

from collections.abc import Iterator, Sequence
from copy import replace

from services.recovery.core.model import advised
from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.cluster.situation import Situation
from services.recovery.core.model.operations import (
    ConnectUpstream,
    ExpectPassword,
    Operation,
    Operations,
    PersistOptions,
    ResetReplica,
    SetFilters,
    SetPassword,
    SetSemiSync,
    StartReplica,
    StopReplica,
    Threads,
    dialect_of,
)
from services.recovery.core.model.plan import NO_PROMOTION, Plan
from services.recovery.core.model.servers.positions import has_applied_relay_log
from services.recovery.core.model.step import RecoveryState, Step, StepKind, make_step
from services.recovery.core.procedures.durability.semi_sync import imports_asynchronously
from services.recovery.core.procedures.run import Abort, Procedure, Run, execute, execute_or_abort
from services.shared.mysql.change_source import ChannelConfig
from services.shared.replication.upstreams import channel_of, described
from services.shared.topology.channel import (
    ACCOUNT_ERRORS,
    ReplicationChannel,
    ReplicationFilters,
    Upstream,
    UpstreamState,
)
from services.shared.topology.instance import Instance


def reconcile_upstreams(run: Run) -> Procedure[None]:
    """Give one member the upstreams of its role."""
    run.update(loss=NO_PROMOTION)
    situation = run.situation(target=run.recovery.successor)
    for step in run.accept(plan_upstreams(situation)).steps:
        try:
            yield from execute_or_abort(step)
        except Abort:
            for restart in _restart_steps(situation.subject, [step]):
                yield from execute(restart)
            raise
    run.end(RecoveryState.SUCCEEDED)


def plan_upstreams(situation: Situation) -> Plan:
    """Plan the upstreams of the situation's server. The situation's target is the primary, by default that server."""
    primary = situation.target or situation.failed
    # Recorded steps mean that a former leader has begun, and may have left a channel stopped.
    is_primary, is_resumed = primary == situation.failed, bool(situation.steps)
    steps = upstream_steps(situation.subject, situation.cluster, is_primary=is_primary, starts=is_resumed)
    steps += _restart_steps(situation.subject, situation.steps)
    if not is_primary and situation.subject.read_only and situation.subject.semi_sync.source_enabled:
        # The applier of a former primary cannot stop while it waits for a replica.
        steps = [replace(step, operations=(SetSemiSync(source=False), *step.operations)) for step in steps]
    return situation.plan(primary, steps, NO_PROMOTION)


def _restart_steps(server: Instance, interrupted_steps: Sequence[Step]) -> list[Step]:
    """Return the step that restarts the IO threads which a failed or interrupted step may have left stopped."""
    starts = (start for step in interrupted_steps for start in step.get_operations(StartReplica))
    restarts = list(dict.fromkeys(start for start in starts if start.threads is Threads.IO))
    return [make_step(server, StepKind.UPSTREAM, restarts, purpose="imports again")] if restarts else []


def upstream_steps(server: Instance, cluster: Cluster, *, is_primary: bool, starts: bool = False) -> list[Step]:
    """Return the step that gives a server the upstreams of its role, or nothing if it already has them.

    Args:
        starts: Also start existing channels, because a restart or a recovery may have stopped them.
    """
    operations = [
        operation
        for upstream in cluster.upstreams
        for operation in _upstream_operations(server, upstream, is_primary=is_primary, starts=starts)
    ]
    if is_primary and imports_asynchronously(cluster) and not server.co_primary:
        operations[:0] = _stop_acknowledging_operations(
            server, operations, persists=cluster.policy.durability is not None
        )
    purpose = "has the upstreams of the cluster" if is_primary else "no longer imports"
    return [make_step(server, StepKind.UPSTREAM, operations, purpose=purpose)] if operations else []


def _stop_acknowledging_operations(primary: Instance, changes: Sequence[Operation], *, persists: bool) -> Operations:
    """Return the operations that keep a primary from acknowledging to its upstreams. They precede other changes.

    An IO thread reads the setting when it starts. The threads share one status, so all of them stop before the first
    starts again. A thread that is still connecting is left alone, because stopping it can take a minute. The setting is
    sent regardless of its last value, because not every probe reads it.

    Args:
        persists: Also persist the setting, because a restart starts the imports. As a replica, the server persisted the
            opposite.
    """
    channels = primary.upstreams if primary.semi_sync.replica_status else ()
    names = [channel.name for channel in channels if channel.is_receiving]
    will_import = any(isinstance(change, ConnectUpstream | StartReplica) for change in changes)
    if primary.semi_sync.replica_enabled is None or not (names or will_import):
        return ()
    switch, dialect = SetSemiSync(replica=False), dialect_of(primary)
    return (
        switch,
        *([PersistOptions(switch.variables(dialect))] if persists and dialect.persists_variables else []),
        *(StopReplica(Threads.IO, name) for name in names),
        *(StartReplica(Threads.IO, name) for name in names),
    )


def release_upstreams_steps(primary: Instance, cluster: Cluster) -> list[Step]:
    """Return the step that removes the upstreams from a working primary. It first checks that they can be recreated."""
    checks = list_password_checks(primary, cluster.upstreams)
    steps = upstream_steps(primary, cluster, is_primary=False)
    return [replace(step, operations=(*checks, *step.operations)) for step in steps]


def list_password_checks(server: Instance, upstreams: Sequence[Upstream]) -> list[ExpectPassword]:
    """Return the checks which prove that a node could recreate the upstreams of a server.

    If a channel cannot connect, no login is tried, because it would prove nothing. If the source refuses the channel's
    password, that password is not compared. Such a channel is reported separately.
    """
    checks = []
    for upstream in upstreams:
        if upstream.state is UpstreamState.ACCEPTED:
            channel = channel_of(server, upstream)
            channel_with_password = None if channel is None or channel.has_account_error else channel.name
            checks.append(
                ExpectPassword(upstream.password_name, channel_with_password, _get_login_to_try(upstream, channel))
            )
    return checks


def _get_login_to_try(upstream: Upstream, channel: ReplicationChannel | None) -> ChannelConfig | None:
    return None if upstream.skip_login_check or channel is None or channel.io_errno else _build_channel_config(upstream)


def renew_password_operations(
    server: Instance, channel: ReplicationChannel, upstreams: Sequence[Upstream]
) -> Operations:
    """Return the operations that check this node's password for an upstream, stop the channel, and set the password.

    Return nothing if the channel's source or account differs from the accepted upstream. Also return nothing while the
    channel has an error that is not about its account, because the password could not be tried.
    """
    upstream = next((upstream for upstream in upstreams if channel_of(server, upstream) == channel), None)
    if upstream is None or upstream.state is not UpstreamState.ACCEPTED:
        return ()
    if _get_account(channel) != _get_account(upstream.channel) or channel.io_errno not in {0, *ACCOUNT_ERRORS}:
        return ()
    keep_relay_log = () if server.traits.discards_relay_log else (StartReplica(Threads.SQL, channel.name),)
    return (
        ExpectPassword(upstream.password_name, login=_get_login_to_try(upstream, channel)),
        StopReplica(channel=channel.name),
        *keep_relay_log,
        SetPassword(channel.name, upstream.password_name, channel.heartbeat_period),
    )


def _get_account(channel: ReplicationChannel) -> object:
    """Return the source and the user of a channel, as a value that is only good for comparing."""
    return channel.endpoint, channel.settings and channel.settings.user


def _upstream_operations(
    server: Instance, upstream: Upstream, *, is_primary: bool, starts: bool
) -> Iterator[Operation]:
    """Yield the operations that create, start, stop or remove one upstream on a server, as its role requires.

    - An accepted upstream is created on the primary, and removed from any other server.
    - An upstream that was only found, and that no operator has decided on, is never removed. It is stopped on a server
      that is not the primary.
    - Any other upstream is removed from every server.
    """
    channel, name = channel_of(server, upstream), upstream.channel.name
    if is_primary and upstream.state is UpstreamState.ACCEPTED:
        if channel is None:
            if name in find_spent_channels(server):
                yield from (StopReplica(channel=name), ResetReplica(name))
            yield from _create_upstream_operations(upstream)
        if (channel is None or starts) and not upstream.stopped:
            yield StartReplica(channel=name)
    elif channel is not None and upstream.state is not UpstreamState.FOUND:
        yield from (StopReplica(channel=name), ResetReplica(name))
    elif channel is not None and not is_primary and not channel.is_stopped:
        yield StopReplica(channel=name)


def find_spent_channels(primary: Instance) -> list[str]:
    """Return the names of the channels that an interrupted promotion has left, and whose relay logs are applied."""
    left_over = primary.channels if primary.channels_left_over else ()
    return [channel.name for channel in left_over if has_applied_relay_log(primary, channel.source)]


def _build_channel_config(upstream: Upstream) -> ChannelConfig:
    template_channel = upstream.channel
    return ChannelConfig(
        template_channel.source,
        template_channel.name,
        password="",
        heartbeat_period=template_channel.heartbeat_period,
        sql_delay=template_channel.sql_delay,
        tls=template_channel.tls,
        settings=template_channel.settings,
    )


def _create_upstream_operations(upstream: Upstream) -> Iterator[Operation]:
    template_channel = upstream.channel
    yield ConnectUpstream(_build_channel_config(upstream), password_name=upstream.password_name)
    if (
        template_channel.settings is not None
        and template_channel.settings.filters is not None
        and template_channel.settings.filters != ReplicationFilters()
    ):
        yield SetFilters(template_channel.name, template_channel.settings.filters)


def why_upstream_stays(server: Instance, situation: Situation) -> str:
    """Return why a server must keep an outside channel that no operator has decided on, or "" if it has none."""
    decided_names = {
        upstream.channel.name for upstream in situation.cluster.upstreams if upstream.state is not UpstreamState.FOUND
    }
    for channel in server.upstreams:
        if channel.name not in decided_names:
            requests = advised.accept_upstream, advised.remove_upstream
            accept, remove = (request(str(server.key), channel.name).that().text for request in requests)
            return f"{server.key} has {described(channel)}, which is not accepted as an upstream: {accept}, or {remove}"
    return ""

"""Keeps the upstreams of a cluster on its primary, and on no other member. Pure.

A channel continues on another server by GTID, so it has neither a gap nor a duplicate. Promotions move it themselves;
this procedure does what they had to leave out, such as for a former primary that returns.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace

from services.recovery.core.cluster.cluster import Cluster
from services.recovery.core.cluster.situation import Situation
from services.recovery.core.model import advised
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
from services.recovery.core.model.step import RecoveryState, Step, StepKind, step_on
from services.recovery.core.procedures.fence import require
from services.recovery.core.procedures.run import Abort, Procedure, Run, execute
from services.recovery.core.safety.durability import imports_asynchronously
from services.recovery.core.servers.positions import applied_all
from services.shared.mysql.change_source import ChannelConfig
from services.shared.replication.upstreams import channel_of, described
from services.shared.topology.channel import (
    ACCOUNT_ERRORS,
    ReplicationChannel,
    ReplicationFilters,
    ThreadState,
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
            yield from require(step)
        except Abort:
            for restart in _restart_steps(situation.subject, [step]):
                yield from execute(restart)
            raise
    run.end(RecoveryState.SUCCEEDED)


def plan_upstreams(situation: Situation) -> Plan:
    """Plan the upstreams of the situation's server; its target is the primary, by default the same server."""
    primary = situation.target or situation.failed
    is_primary, is_resumed = primary == situation.failed, bool(situation.steps)
    steps = upstream_steps(situation.subject, situation.cluster, is_primary=is_primary, starts=is_resumed)
    steps += _restart_steps(situation.subject, situation.steps)
    if not is_primary and situation.subject.read_only and situation.subject.semi_sync.source_enabled:
        # The applier of a former primary cannot stop while it waits for a replica.
        steps = [replace(step, operations=(SetSemiSync(source=False), *step.operations)) for step in steps]
    return situation.plan(primary, steps, NO_PROMOTION)


def _restart_steps(server: Instance, interrupted: Sequence[Step]) -> list[Step]:
    """Return the step that starts the IO threads which a failed step, or one of a former leader, may have stopped."""
    starts = (start for step in interrupted for start in step.operations_of(StartReplica))
    restarts = list(dict.fromkeys(start for start in starts if start.threads is Threads.IO))
    return [step_on(server, StepKind.UPSTREAM, restarts, purpose="imports again")] if restarts else []


def upstream_steps(server: Instance, cluster: Cluster, *, is_primary: bool, starts: bool = False) -> list[Step]:
    """Return the step that gives a server the upstreams of its role; none if it has them.

    Args:
        starts: Also start existing channels, because a restart or a recovery may have stopped them.
    """
    operations = [
        operation
        for upstream in cluster.upstreams
        for operation in _operations(server, upstream, is_primary=is_primary, starts=starts)
    ]
    if is_primary and imports_asynchronously(cluster) and not server.co_primary:
        operations[:0] = _stop_acknowledging(server, operations, persists=cluster.policy.durability is not None)
    purpose = "has the upstreams of the cluster" if is_primary else "no longer imports"
    return [step_on(server, StepKind.UPSTREAM, operations, purpose=purpose)] if operations else []


def _stop_acknowledging(primary: Instance, changes: Sequence[Operation], *, persists: bool) -> Operations:
    """Return what precedes changes of the upstreams of a primary, so that none of them acknowledges afterwards.

    An IO thread adopts the setting when it starts. The threads share one status, so all stop before the first starts.
    One that is connecting is left until it has connected, because its stop can take a minute. The setting itself is not
    compared, because not every probe reads it.

    Args:
        persists: Also for the next start, which starts the imports. As a replica, it has persisted the opposite.
    """
    channels = primary.upstreams if primary.semi_sync.replica_status else ()
    names = [channel.name for channel in channels if channel.io_state is ThreadState.ON]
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


def release_steps(primary: Instance, cluster: Cluster) -> list[Step]:
    """Return the step that takes the upstreams from a working primary, if this node could create them again."""
    checks = password_checks(primary, cluster.upstreams)
    steps = upstream_steps(primary, cluster, is_primary=False)
    return [replace(step, operations=(*checks, *step.operations)) for step in steps]


def password_checks(server: Instance, upstreams: Sequence[Upstream]) -> list[ExpectPassword]:
    """Return the checks which show that a node could create the upstreams of a server again.

    A channel that cannot connect is reported itself: a further login proves nothing, nor does a refused password.
    """
    checks = []
    for upstream in upstreams:
        if upstream.state is UpstreamState.ACCEPTED:
            channel = channel_of(server, upstream)
            stored_in = None if channel is None or channel.io_errno in ACCOUNT_ERRORS else channel.name
            checks.append(ExpectPassword(upstream.password_name, stored_in, _login(upstream, channel)))
    return checks


def _login(upstream: Upstream, channel: ReplicationChannel | None) -> ChannelConfig | None:
    return None if upstream.skip_login_check or channel is None or channel.io_errno else _config(upstream)


def password_renewal(server: Instance, channel: ReplicationChannel, upstreams: Sequence[Upstream]) -> Operations:
    """Return the check of this node's password, and then the operations that stop an upstream and set it.

    There are none for a channel with another source or account than the accepted one, and none while it has an error
    that is not about its account: the password could not be tried.
    """
    upstream = next((upstream for upstream in upstreams if channel_of(server, upstream) == channel), None)
    if upstream is None or upstream.state is not UpstreamState.ACCEPTED:
        return ()
    if _account(channel) != _account(upstream.channel) or channel.io_errno not in {0, *ACCOUNT_ERRORS}:
        return ()
    keep_relay_log = () if dialect_of(server).mariadb else (StartReplica(Threads.SQL, channel.name),)
    return (
        ExpectPassword(upstream.password_name, login=_login(upstream, channel)),
        StopReplica(channel=channel.name),
        *keep_relay_log,
        SetPassword(channel.name, upstream.password_name, channel.heartbeat_period),
    )


def _account(channel: ReplicationChannel) -> object:
    return channel.endpoint, channel.settings and channel.settings.user


def _operations(server: Instance, upstream: Upstream, *, is_primary: bool, starts: bool) -> Iterator[Operation]:
    channel, name = channel_of(server, upstream), upstream.channel.name
    if is_primary and upstream.state is UpstreamState.ACCEPTED:
        if channel is None:
            if name in spent_channels(server):
                yield from (StopReplica(channel=name), ResetReplica(name))
            yield from _creation(upstream)
        if (channel is None or starts) and not upstream.stopped:
            yield StartReplica(channel=name)
    elif channel is not None and upstream.state is not UpstreamState.FOUND:
        yield from (StopReplica(channel=name), ResetReplica(name))
    elif channel is not None and not is_primary and {channel.io_state, channel.sql_state} != {ThreadState.OFF}:
        yield StopReplica(channel=name)


def spent_channels(primary: Instance) -> list[str]:
    """Return the names of the channels that an interrupted promotion has left, and whose relay logs are applied."""
    left_over = primary.channels if primary.channels_left_over else ()
    return [channel.name for channel in left_over if applied_all(primary, channel.source)]


def _config(upstream: Upstream) -> ChannelConfig:
    like = upstream.channel
    return ChannelConfig(
        like.source,
        like.name,
        password="",
        heartbeat_period=like.heartbeat_period,
        sql_delay=like.sql_delay,
        tls=like.tls,
        settings=like.settings,
    )


def _creation(upstream: Upstream) -> Iterator[Operation]:
    like = upstream.channel
    yield ConnectUpstream(_config(upstream), password_name=upstream.password_name)
    if (
        like.settings is not None
        and like.settings.filters is not None
        and like.settings.filters != ReplicationFilters()
    ):
        yield SetFilters(like.name, like.settings.filters)


def why_upstream_stays(server: Instance, situation: Situation) -> str:
    """Return why a server must keep a channel from outside the cluster, with the remedy; empty if it has none such."""
    decided = {
        upstream.channel.name for upstream in situation.cluster.upstreams if upstream.state is not UpstreamState.FOUND
    }
    for channel in server.upstreams:
        if channel.name not in decided:
            requests = advised.accept_upstream, advised.remove_upstream
            accept, remove = (request(str(server.key), channel.name).that().text for request in requests)
            return f"{server.key} has {described(channel)}, which is not accepted as an upstream: {accept}, or {remove}"
    return ""

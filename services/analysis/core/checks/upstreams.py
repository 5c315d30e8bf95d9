"""Checks for the channels that a cluster has from outside."""

from __future__ import annotations

from collections.abc import Iterator

from services.analysis.core.view import ClusterView, Seen
from services.shared.topology.channel import ACCOUNT_ERRORS, BINLOG_UNAVAILABLE, ReplicationChannel, UpstreamState
from services.shared.topology.instance import Instance
from services.shared.topology.upstreams import (
    changed_options,
    channel_of,
    channel_option,
    command_for,
    described,
    is_stopped_by_hand,
    why_immovable,
)


def _left_behind(server: Instance, channel: ReplicationChannel, view: ClusterView) -> Seen:
    accept, remove = (command_for(verb, view.name, channel) for verb in ("accept", "remove"))
    remedy = f"{accept} continues it on the primary; or {remove}"
    return Seen(server.key, f"{described(channel)} has not moved to the new primary", remedy)


def _without_server(view: ClusterView) -> Iterator[Seen]:
    """Report the channels that were lost with their server before they were accepted."""
    for upstream in view.cluster.upstreams:
        if upstream.state is not UpstreamState.FOUND or any(channel_of(server, upstream) for server in view.in_order()):
            continue
        if (primary := view.active_primary) is not None and primary.server_uuid != upstream.server_uuid:
            yield _left_behind(primary, upstream.channel, view)


def _why_no_record(view: ClusterView) -> str:
    """Return what a cluster needs to store an upstream; a forgotten primary returns without a record."""
    return "" if view.cluster.epoch else "give it a replica, and wait until `primacy primaries` lists it"


def not_accepted(view: ClusterView) -> Iterator[Seen]:
    """Report the channels that would not continue on a new primary as they are, or have not."""
    yield from _without_server(view)
    recorded = {upstream.channel.name: upstream for upstream in view.cluster.upstreams}
    for server in view.in_order():
        for channel in server.upstreams:
            upstream, accept = recorded.get(channel.name), command_for("accept", view.name, channel)
            state = UpstreamState.FOUND if upstream is None else upstream.state
            if server is not view.active_primary:
                if state is UpstreamState.FOUND:
                    yield _left_behind(server, channel, view)
            elif state is UpstreamState.REMOVED:
                yield Seen(server.key, f"{described(channel)} was removed, but still exists", "see `primacy blockers`")
            elif obstacle := _why_no_record(view) or why_immovable(channel, server, list(view.in_order())):
                yield Seen(
                    server.key, f"{described(channel)} would not move to a new primary", f"{obstacle}; then {accept}"
                )
            elif upstream is None or state is UpstreamState.FOUND:
                yield Seen(server.key, f"{described(channel)} would not move to a new primary", accept)
            elif upstream.channel.source not in (channel.source, channel.endpoint):
                text = f"{described(channel)} would have the source {upstream.channel.source} on a new primary"
                yield Seen(server.key, text, accept)
            elif changed := changed_options(channel, upstream.channel):
                text = f"{described(channel)} differs in its {' and '.join(changed)} from what a new primary would get"
                remedy = f"{accept} keeps the present options"
                if "filters" in changed:
                    remedy = f"if a restart has reset the filters, set them again, also in the option file; or {remedy}"
                yield Seen(server.key, text, remedy)


def _without_binary_log(primary: Instance, channel: ReplicationChannel, view: ClusterView) -> Seen:
    accept, remove = (command_for(verb, view.name, channel) for verb in ("accept", "remove"))
    return Seen(
        primary.key,
        f"{described(channel)} cannot continue: its source has purged the next transactions, or has lost imported ones"
        f" (error {channel.io_errno}: {channel.io_error})",
        f"start the channel by SQL from a server that has them, then {accept};"
        f" or {remove} ends the import, and a new one needs a new copy",
    )


def not_running(view: ClusterView) -> Iterator[Seen]:
    """Report the accepted upstreams from which a working primary does not import, or only late."""
    primary = view.active_primary
    if primary is None or not view.is_in_place(primary):
        return
    for upstream in view.cluster.upstreams:
        if upstream.state is not UpstreamState.ACCEPTED:
            continue
        channel, name = channel_of(primary, upstream), described(upstream.channel)
        start = f"`primacy replication start {primary.key}{channel_option(upstream.channel.name)}`"
        if channel is None:
            attempts = f"`primacy recoveries --cluster {view.name}` lists the attempts to create it"
            yield Seen(primary.key, f"it lacks {name}", attempts)
        elif channel.io_errno in BINLOG_UNAVAILABLE:
            yield _without_binary_log(primary, channel, view)
        elif is_stopped_by_hand(channel):
            yield Seen(primary.key, f"{name} is stopped", f"{start}; or {command_for('remove', view.name, channel)}")
        elif not channel.replicating:
            number, error = (
                (channel.sql_errno, channel.sql_error) if channel.sql_errno else (channel.io_errno, channel.io_error)
            )
            cause = f" (error {number}: {error})" if number else ""
            repair = "remove the cause"
            if number == channel.io_errno and number in ACCOUNT_ERRORS:
                repair = (
                    f"check the password in the file upstream-{upstream.password_name} on every node"
                    f" and the account on {channel.endpoint}"
                )
            yield Seen(primary.key, f"{name} does not import{cause}", f"{repair}, then {start}")
        elif channel.lag is not None and channel.lags(view.context.lag):
            remedy = "check SHOW PROCESSLIST there for a long transaction or a lock"
            yield Seen(primary.key, f"{name} is {channel.lag.total_seconds():.0f} s behind", remedy)

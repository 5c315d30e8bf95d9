"""Checks for the channels that a cluster has from outside."""

from collections.abc import Iterator

from services.analysis.core.view import ClusterView, Seen
from services.shared.advice.advice import NO_ADVICE, Advice, by_hand
from services.shared.advice.replication import stopped_thread_remedy
from services.shared.replication.upstreams import (
    changed_options,
    channel_of,
    described,
    why_immovable,
)
from services.shared.topology.channel import ACCOUNT_ERRORS, ReplicationChannel, UpstreamState
from services.shared.topology.instance import Instance


def _about(server: Instance, channel: ReplicationChannel, problem: str, advice: Advice = NO_ADVICE) -> Seen:
    return Seen(server.key, f"{described(channel)} {problem}", advice, channel=channel.name)


def _left_behind(server: Instance, channel: ReplicationChannel) -> Seen:
    return _about(server, channel, "imports data from outside the cluster, and has not moved to the new primary")


def _without_server(view: ClusterView) -> Iterator[Seen]:
    """Report the channels that were lost with their server before they were accepted."""
    for upstream in view.cluster.upstreams:
        if upstream.state is not UpstreamState.FOUND or any(channel_of(server, upstream) for server in view.in_order()):
            continue
        if (primary := view.active_primary) is not None and primary.server_uuid != upstream.server_uuid:
            yield _left_behind(primary, upstream.channel)


def _why_no_record(view: ClusterView) -> str:
    """Return what a cluster needs to store an upstream; a forgotten primary returns without a record."""
    return "" if view.cluster.epoch else "add a replica, and wait until `primacy cluster primaries` lists the cluster"


def not_accepted(view: ClusterView) -> Iterator[Seen]:
    """Report the channels that would not continue on a new primary as they are, or have not."""
    yield from _without_server(view)
    recorded = {upstream.channel.name: upstream for upstream in view.cluster.upstreams}
    for server in view.in_order():
        for channel in server.upstreams:
            upstream = recorded.get(channel.name)
            state = UpstreamState.FOUND if upstream is None else upstream.state
            if server is not view.active_primary:
                if state is UpstreamState.FOUND:
                    yield _left_behind(server, channel)
            elif state is UpstreamState.REMOVED:
                yield _about(
                    server, channel, "was removed from primacy's configuration, but still exists on the server"
                )
            elif refusal := _why_no_record(view) or why_immovable(channel, server, list(view.in_order())):
                yield _about(server, channel, "would not move to a new primary", by_hand(refusal))
            elif upstream is None or state is UpstreamState.FOUND:
                yield _about(server, channel, "would not move to a new primary")
            elif upstream.channel.source not in (channel.source, channel.endpoint):
                yield _about(
                    server,
                    channel,
                    f"would replicate from {upstream.channel.source} after a failover, not from its current source",
                )
            elif changed := changed_options(channel, upstream.channel):
                problem = (
                    f"imports data from outside the cluster, and differs in its {' and '.join(changed)} from "
                    "primacy's record of it, which a new primary would get"
                )
                restore = by_hand(
                    "restore the replication filters that primacy has on record, also in the option file"
                ).when("a restart or a promotion has changed the filters")
                yield _about(server, channel, problem, restore if "filters" in changed else NO_ADVICE)


def _without_binary_log(primary: Instance, channel: ReplicationChannel) -> Seen:
    problem = (
        "cannot continue: its source has purged the next transactions, "
        f"or has lost transactions that it had already sent (error {channel.io_errno}: {channel.io_error})"
    )
    return _about(
        primary, channel, problem, by_hand("point the channel by hand at a server that still has those transactions")
    )


def not_running(view: ClusterView) -> Iterator[Seen]:
    """Report the accepted upstreams from which a working primary does not import, or only late."""
    primary = view.active_primary
    if primary is None or not view.is_in_place(primary):
        return
    for upstream in view.cluster.upstreams:
        if upstream.state is not UpstreamState.ACCEPTED:
            continue
        channel, accepted = channel_of(primary, upstream), upstream.channel
        if channel is None:
            yield Seen(primary.key, f"it lacks {described(accepted)}", channel=accepted.name)
        elif channel.source_lacks_binlogs:
            yield _without_binary_log(primary, channel)
        elif channel.is_stopped_by_hand:
            yield _about(primary, accepted, "is stopped")
        elif not channel.replicating:
            number, error = (
                (channel.sql_errno, channel.sql_error) if channel.sql_errno else (channel.io_errno, channel.io_error)
            )
            cause = f" (error {number}: {error})" if number else ""
            repair = stopped_thread_remedy(primary.key, channel)
            if number == channel.io_errno and number in ACCOUNT_ERRORS:
                repair = (
                    f"check the password in the file upstream-{upstream.password_name} on every node"
                    f" and the account on {channel.endpoint}"
                )
            yield _about(primary, accepted, f"is not replicating{cause}", by_hand(repair))
        elif (lag := channel.known_lag) is not None and channel.lags(view.context.lag):
            advice = by_hand(f"check SHOW PROCESSLIST on {primary.key} for a long transaction or a lock")
            yield _about(primary, accepted, f"is {lag.total_seconds():.0f} s behind", advice)

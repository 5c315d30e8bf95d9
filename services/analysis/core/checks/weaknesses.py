"""Checks for weaknesses of a cluster that works.

An unknown value never causes a notice, except that a replica is unfit for promotion unless it is known to be fit.
"""

from collections import defaultdict
from collections.abc import Iterator

from services.analysis.core.replica import is_primary
from services.analysis.core.view import ClusterView, Seen, names_of
from services.shared.advice.advice import Advice, ByHand, by_hand
from services.shared.advice.replication import NEW_UUID
from services.shared.replication.readiness import FailedCheck, readiness_of, text_of
from services.shared.topology.findings import code_for
from services.shared.topology.key import InstanceKey

_LEFT_OUT = (FailedCheck.STOPPED, FailedCheck.LAGS, FailedCheck.DRIFT, FailedCheck.DELAYED, FailedCheck.GTID_MODE)
"""Reasons that have a finding of their own, or are intended."""


def several_writable(view: ClusterView) -> Iterator[Seen]:
    for instance in view.in_order():
        if instance.responds and instance.read_only is False and instance.sources and not instance.co_primary:
            description = "it is a replica and not read-only, so a client can write to it by mistake"
            yield Seen(instance.key, description)


def seen_twice(view: ClusterView) -> Iterator[Seen]:
    by_uuid: defaultdict[str, list[InstanceKey]] = defaultdict(list)
    for instance in view.in_order():
        if instance.server_uuid:
            by_uuid[instance.server_uuid].append(instance.key)
    for uuid, keys in by_uuid.items():
        for key in keys[1:]:
            advice = by_hand(NEW_UUID.format(server="the cloned server"))
            yield Seen(key, f"{keys[0]} has the same server UUID: {uuid}", advice)


def unfit(view: ClusterView) -> Iterator[Seen]:
    for primary in view.in_order():
        for replica in view.replicas_of(primary.key) if is_primary(primary) else ():
            objections = readiness_of(replica).objections
            if reasons := [reason for reason in objections if reason.kind not in _LEFT_OUT]:
                yield Seen(replica.key, text_of(reasons), by_hand("correct that, if it is meant to be promoted"))


def gtid_incomplete(view: ClusterView) -> Iterator[Seen]:
    """Yield one notice for a cluster that is between binary log positions and GTIDs."""
    lacks: dict[InstanceKey, str] = {}
    has_begun = False
    for replica, channel in view.following:
        source = view.at(channel.source)
        if source is None or source.reading.has_failed or not source.has_flavor_of(replica):
            continue
        for server in (source, replica):
            has_begun |= channel.gtid_positioning or server.gtid_mode not in ("", "OFF")
            if server.allows_anonymous:
                lacks[server.key] = f"has gtid_mode = {server.gtid_mode}"
        if not channel.gtid_positioning:
            lacks.setdefault(replica.key, "replicates by file and position")
    if has_begun and lacks:
        # The downtime of one server must not accept the state of the others.
        key = min(lacks, key=lambda key: (view.instances[key].downtime is not None, key))
        description = (
            f"the change to GTIDs is not complete, so a failover may leave replicas behind: {key} {lacks[key]}"
        )
        yield Seen(key, description)


def partial_partition(view: ClusterView) -> Iterator[Seen]:
    for instance in view.in_order():
        fed = view.feeds(instance.key) if instance.reading.has_failed and instance.reading.last_seen_time else ()
        if fed:
            description = (
                f"it does not respond to this primacy node, but these servers still receive from it: {names_of(fed)}"
            )
            advice = by_hand(
                f"check the network to it; `primacy explain {instance.key} --full` shows what other nodes find"
            )
            yield Seen(instance.key, description, advice)


def observers_disagree(view: ClusterView) -> Iterator[Seen]:
    for key, observers in sorted(view.context.disagreements.items()):
        description = "; ".join(f"{observer.node} finds {code_for(observer.code)}" for observer in observers)
        advice = by_hand(
            "check the network between these nodes and the server; "
            "until then, one node's view is not enough to start a recovery"
        )
        yield Seen(key, description, advice)


def address_changed(view: ClusterView) -> Iterator[Seen]:
    for server in view.in_order():
        if server.moved:
            text = f"it now responds at {names_of(server.other_endpoints)}, and no longer at its former address"
            yield Seen(server.key, text, by_hand("check that clients and replicas use an endpoint that works"))
        elif server.resolves_elsewhere:
            text = (
                f"its name now resolves to {', '.join(server.addresses)}, "
                "but primacy's open connection uses another address"
            )
            yield Seen(server.key, text, by_hand("correct the DNS record, unless the server is about to move"))


def reading_incomplete(view: ClusterView) -> Iterator[Seen]:
    for server in view.in_order():
        if gaps := server.reading.gaps:
            work = (
                f"run `{gap.remedy}` on the primary" if gap.remedy else f"correct the query {gap.what}" for gap in gaps
            )
            advice = Advice.of(*map(ByHand, dict.fromkeys(work)))
            yield Seen(server.key, "; ".join(f"{gap.what}: {gap.problem}" for gap in gaps), advice)

"""Says what a recovery did, for how long applications had no writes, and what it lost."""

from collections.abc import Mapping
from datetime import timedelta
from typing import Final, NamedTuple

from primacy.consensus.v1.cluster_pb2 import DrainedServer
from primacy.recovery.v1 import change_pb2
from primacy.recovery.v1 import recovery_pb2 as pb

from services.shared.narration.loss import count_lost, describe_loss


class _Words(NamedTuple):
    """The templates for a kind of recovery; see `Narrative`.

    Attributes:
        summary: Names the attempt and not its result, because the recovery may have failed.
        news: The result for a reader who did not know of the problem; empty = `result`.
    """

    procedure: str
    summary: str
    result: str
    news: str = ""


_PROMOTED: Final = "{successor} is now the primary, in place of {failed}"
_AS_REQUESTED: Final = "{successor} is the new primary in place of {failed}, as requested"
_FAILOVER: Final = _Words(
    "failover", "failover {failed} -> {successor}", _PROMOTED, "{failed} has failed, {successor} is the new primary"
)
_MOVE: Final = _Words(
    "recovery",
    "move the replicas of {failed} below {successor}",
    "the replicas of {failed} now replicate from {successor}",
    "{failed} has failed, and its replicas were moved",
)
FAILOVERS: Final[Mapping[int, _Words]] = {
    pb.RECOVERY_KIND_DEAD_PRIMARY: _FAILOVER,
    pb.RECOVERY_KIND_DEAD_CO_PRIMARY: _FAILOVER,
    pb.RECOVERY_KIND_FORCED_FAILOVER: _FAILOVER._replace(news=_AS_REQUESTED),
    pb.RECOVERY_KIND_FORCED_TAKEOVER: _FAILOVER._replace(news=_AS_REQUESTED),
}
_WORDS: Final[Mapping[int, _Words]] = {
    **FAILOVERS,
    pb.RECOVERY_KIND_SWITCHOVER: _Words("switchover", "switchover {failed} -> {successor}", _PROMOTED, _AS_REQUESTED),
    pb.RECOVERY_KIND_DEAD_INTERMEDIATE: _MOVE,
    pb.RECOVERY_KIND_DEAD_GROUP_MEMBER: _MOVE,
    pb.RECOVERY_KIND_REJOIN: _Words(
        "rejoin",
        "rejoin {failed} below {successor}",
        "{failed} now replicates from {successor}",
        "{failed} replicates from {successor}",
    ),
    pb.RECOVERY_KIND_REBUILD: _Words(
        "rebuild",
        "rebuild {failed} below {successor}",
        "{failed} has a new copy of the data, and replicates from {successor}",
        "{failed} was rebuilt, and replicates from {successor}",
    ),
    pb.RECOVERY_KIND_REWIND: _Words(
        "rewind",
        "rewind {failed}, cutting its unacknowledged transactions",
        "{failed} was rewound: it rolls back the transactions that it never acknowledged",
    ),
    pb.RECOVERY_KIND_FENCE: _Words(
        "fencing", "fence {failed} (make it read-only)", "the former primary {failed} came back and was made read-only"
    ),
    pb.RECOVERY_KIND_READ_ONLY_PRIMARY: _Words(
        "switch to read-write",
        "make {failed} writable",
        "{failed} is writable again",
        "the primary {failed} was read-only and accepts writes again",
    ),
    pb.RECOVERY_KIND_RESTARTED_PRIMARY: _Words(
        "switch to read-write",
        "make {failed} writable after its restart",
        "{failed} is writable again",
        "the primary {failed} has restarted and accepts writes again",
    ),
    pb.RECOVERY_KIND_RECONNECT: _Words(
        "connection test", "reconnect the replicas of {failed}", "the replicas of {failed} were reconnected"
    ),
    pb.RECOVERY_KIND_TOPOLOGY_CHANGE: _Words("topology change", "change {failed}", "{failed} was changed"),
    pb.RECOVERY_KIND_UPSTREAM: _Words(
        "reconfiguration",
        "update the upstream channels of {failed}",
        "the upstreams of {failed} were matched to its role",
    ),
    pb.RECOVERY_KIND_STANDBY: _Words(
        "reconfiguration",
        "re-point {failed} to a source in its own standby or cluster",
        "{failed} was moved to the source that its subcluster requires",
    ),
    pb.RECOVERY_KIND_STOPPED_REPLICA: _Words(
        "reconfiguration",
        "start replication on {failed}",
        "the replication of {failed} had stopped, and was started again",
    ),
    pb.RECOVERY_KIND_DEGRADE: _Words(
        "reconfiguration",
        "let {failed} commit without a replica",
        "{failed} commits without a replica, so new writes have only one copy",
    ),
    pb.RECOVERY_KIND_RECONCILE: _Words(
        "reconfiguration",
        "configure semi-sync on {failed} and its replicas",
        "the durability settings were applied to {failed} and its replicas",
    ),
}
CHANGES: Final[Mapping[int, str]] = {
    change_pb2.CHANGE_KIND_RELOCATE: "move {server} below {source}",
    change_pb2.CHANGE_KIND_MOVE_UP: "move {server} below {source}",
    change_pb2.CHANGE_KIND_RELOCATE_REPLICAS: "move the replicas of {server} below {source}",
    change_pb2.CHANGE_KIND_REGROUP_REPLICAS: "move the other replicas of {server} below {source}",
    change_pb2.CHANGE_KIND_TAKE_SIBLINGS: "move the siblings of {server} below it",
    change_pb2.CHANGE_KIND_TAKE_SOURCE: "swap {server} with its source",
    change_pb2.CHANGE_KIND_MAKE_CO_PRIMARY: "make {server} a co-primary",
    change_pb2.CHANGE_KIND_DETACH: "detach {server} from its source",
    change_pb2.CHANGE_KIND_REATTACH: "attach {server} to its source again",
    change_pb2.CHANGE_KIND_SET_PASSWORD: "set the replication password in the cluster of {server}",
    change_pb2.CHANGE_KIND_RESTART_REPLICATION: "restart replication on {server}",
    change_pb2.CHANGE_KIND_START_REPLICATION: "start replication on {server}",
    change_pb2.CHANGE_KIND_STOP_REPLICATION: "stop replication on {server}",
    change_pb2.CHANGE_KIND_RESET_REPLICA: "remove the replication channel of {server}",
    change_pb2.CHANGE_KIND_SKIP_TRANSACTION: "skip the failed transaction on {server}",
    change_pb2.CHANGE_KIND_INJECT_EMPTY: "inject the errant transactions of {server} as empty ones on the primary",
    change_pb2.CHANGE_KIND_ENABLE_CLUSTER_GTID: "enable GTIDs in the cluster of {server}",
    change_pb2.CHANGE_KIND_CONFIGURE_SERVERS: "configure the servers in the cluster of {server}",
}
"""Other changes are named by the purpose of their last step, which has their direction or their amount."""
_OF_LATER_RELEASE: Final = _Words("recovery", "{failed} -> {successor}", "{failed} -> {successor}")
_COMPARISONS: Final = (
    pb.RECOVERY_KIND_FENCE,
    pb.RECOVERY_KIND_REWIND,
    pb.RECOVERY_KIND_REJOIN,
    pb.RECOVERY_KIND_REBUILD,
)
"""Kinds whose `loss` is what they have found on a former primary."""
SUCCEEDED: Final = (
    pb.Recovery.STATE_SUCCEEDED,
    pb.Recovery.STATE_SUCCEEDED_WITH_LOSSES,
    pb.Recovery.STATE_OTHER_PROMOTED,
)


def narrate(recovery: pb.Recovery) -> pb.Narrative:
    """Return the sentences and figures of a recovery. Of its steps, only those of kinds KILL and ROUTE are read."""
    kind, loss, words = recovery.kind, recovery.loss, _WORDS.get(recovery.kind, _OF_LATER_RELEASE)
    names = {"failed": recovery.instance or "-", "successor": recovery.successor or "?"}
    has_succeeded, is_restart = recovery.state in SUCCEEDED, kind == pb.RECOVERY_KIND_RESTARTED_PRIMARY
    is_promotion = kind in FAILOVERS or kind == pb.RECOVERY_KIND_SWITCHOVER
    has_published = is_promotion and (has_succeeded or recovery.epoch > 0)
    is_lossy = recovery.HasField("loss") and loss.state != loss.STATE_PROVEN_NONE
    narrative = pb.Narrative(
        procedure=words.procedure,
        summary=summarize_change(recovery.change) if recovery.HasField("change") else words.summary.format(**names),
        conclusion=f"The {words.procedure} {_conclude(recovery)}",
        result=words.result.format(**names) if has_succeeded else "",
        shortfall=_name_shortfall(recovery),
        promoted=has_published and recovery.successor not in ("", recovery.instance),
        outage=format_outage(recovery.outage.ToTimedelta()) if recovery.HasField("outage") else "",
        # Without a flush at each commit, the loss of every restart is unknown, also that of a clean one.
        may_have_lost=is_lossy and (has_published or (is_restart and bool(loss.doubt))),
        found_loss=is_lossy and kind in _COMPARISONS and bool(loss.gtid_set),
    )
    if recovery.HasField("loss") and (kind in FAILOVERS or is_restart or narrative.may_have_lost):
        narrative.loss = describe_loss(loss, recovery.instance)
        if (count := count_lost(loss)) is not None:
            narrative.max_lost_transactions = min(count, 2**64 - 1)
    narrative.headline = _make_headline(recovery, narrative, (words.news or words.result).format(**names))
    return narrative


def name_drain_state(server: DrainedServer) -> str:
    """Return `drained` only for a server that may be stopped."""
    return "being added" if server.joining else "drained" if server.clients_left else "being drained"


def name_procedure(kind: int) -> str:
    return _WORDS.get(kind, _OF_LATER_RELEASE).procedure


def summarize_plan(plan: pb.Plan) -> str:
    return _WORDS.get(plan.kind, _OF_LATER_RELEASE).summary.format(failed=plan.instance, successor=plan.successor)


def format_outage(outage: timedelta) -> str:
    """Return a time without writes, never as zero: `0.4 s`, `13 s`, `179 s`, `25 min`."""
    seconds = outage.total_seconds()
    if seconds < 10:
        return f"{max(seconds, 0.1):.1f} s"
    return f"{seconds:.0f} s" if seconds < 600 else f"{seconds / 60:.0f} min"


def summarize_change(change: pb.TopologyChange) -> str:
    """Return a short description of the request."""
    server = change.instance or "-"
    if change.kind in CHANGES:
        return CHANGES[change.kind].format(server=server, source=change.source or "another server")
    return f"change {server}: {change.steps[-1].purpose}" if change.steps else f"change {server}"


def _conclude(recovery: pb.Recovery) -> str:
    match recovery.state:
        case pb.Recovery.STATE_SUCCEEDED:
            return "succeeded"
        case pb.Recovery.STATE_SUCCEEDED_WITH_LOSSES if _state_of(recovery, pb.STEP_KIND_ROUTE) == pb.Step.STATE_FAILED:
            return "has ended, but a router has not switched to the new primary"
        case pb.Recovery.STATE_SUCCEEDED_WITH_LOSSES if recovery.outage_open:
            return "has ended, but writes are not confirmed"
        case pb.Recovery.STATE_SUCCEEDED_WITH_LOSSES:
            return "succeeded, but not on all servers"
        case pb.Recovery.STATE_OTHER_PROMOTED:
            return "promoted another replica than the requested one"
        case pb.Recovery.STATE_CANCELLED:
            return f"of {recovery.instance} was cancelled"
        case pb.Recovery.STATE_FAILED:
            return f"of {recovery.instance} failed"
        case _:
            return f"of {recovery.instance} has not ended"


def _name_shortfall(recovery: pb.Recovery) -> str:
    if recovery.state != pb.Recovery.STATE_SUCCEEDED_WITH_LOSSES:
        return ""
    if count := len(recovery.lost_replicas):
        return f"{count} {'replica' if count == 1 else 'replicas'} left behind"
    return "writes not confirmed" if recovery.outage_open else "a step failed"


def _make_headline(recovery: pb.Recovery, narrative: pb.Narrative, news: str) -> str:
    failed = recovery.instance
    if _state_of(recovery, pb.STEP_KIND_KILL) == pb.Step.STATE_DONE:
        return f"the former primary {failed} came back with waiting commits, and was killed for a rewind"
    if recovery.state in SUCCEEDED:
        news += "; WRITES MAY STILL FAIL" if recovery.outage_open else ""
        return f"{news}; TRANSACTIONS MAY BE LOST" if narrative.may_have_lost else news
    if recovery.state != pb.Recovery.STATE_FAILED:
        return f"the {narrative.procedure} {_conclude(recovery)}"
    if recovery.kind in FAILOVERS:
        return f"{failed} has failed, and there is NO NEW PRIMARY: the failover failed"
    if recovery.kind == pb.RECOVERY_KIND_FENCE:
        return f"the former primary {failed} came back and STILL ACCEPTS WRITES: it could not be fenced"
    return f"the {narrative.procedure} of {failed} FAILED"


def _state_of(recovery: pb.Recovery, kind: int) -> int | None:
    """Return the state of the newest step of a kind."""
    return next((step.state for step in reversed(recovery.steps) if step.kind == kind), None)

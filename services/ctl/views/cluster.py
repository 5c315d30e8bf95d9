"""Views of the record of a cluster, and of its changes."""

from collections.abc import Collection, Iterator
from datetime import datetime

from primacy.consensus.v1.cluster_pb2 import ClusterMember
from primacy.recovery.v1 import cluster_pb2, health_pb2
from primacy.topology.v1 import topology_pb2
from primacy.topology.v1.topology_pb2 import Upstream

from services.ctl.text import (
    Cell,
    Line,
    age_text,
    bad,
    duration_text,
    endpoint_text,
    enum_word,
    good,
    indent,
    line,
    strong,
    time_text,
    warn,
    wrapped,
)
lazy from services.ctl.views.impact import consequence_lines
lazy from services.shared.narration.recoveries import format_outage, name_drain_state, name_procedure
lazy from services.shared.topology.convert import drift_from_proto
lazy from services.shared.topology.drift import drift_text

_SETTLED = (topology_pb2.ROLE_PRIMARY, topology_pb2.ROLE_REPLICA)
_GRADES = {
    health_pb2.ReplicaVerdict.GRADE_READY: good("ready"),
    health_pb2.ReplicaVerdict.GRADE_LAST_RESORT: warn("last resort"),
    health_pb2.ReplicaVerdict.GRADE_UNFIT: warn("unfit"),
}


def record_lines(cluster: health_pb2.ClusterHealth, monitored: Collection[str]) -> list[Line]:
    """Return what the record of a cluster has beyond the roles of the `monitored` endpoints."""
    remarks = [
        line(endpoint_text(member.endpoint), " ", warn(remark))
        for member in cluster.members
        for remark in _remarks(member, cluster, is_monitored=member.endpoint in monitored)
    ]
    standbys = [
        content
        for standby in cluster.standbys
        for content in (standby_line(standby), *indent([_members_line(standby)]))
    ]
    about_members = [*_verdict_lines(cluster), *_pause_lines(cluster), *remarks]
    return [*wrapped(about_members), *map(_upstream, cluster.upstreams), *wrapped(standbys)]


def _verdict_lines(cluster: health_pb2.ClusterHealth) -> Iterator[Line]:
    """Yield one line for all replicas that are ready without a remark, and one for each other."""
    if ready := [endpoint_text(replica.endpoint) for replica in cluster.replicas if not replica.reasons]:
        yield line(good("ready"), f": {', '.join(ready)}")
    for replica in cluster.replicas:
        if reasons := "; ".join(reason.text for reason in replica.reasons):
            yield line(_GRADES.get(replica.grade, "?"), f": {endpoint_text(replica.endpoint)} ({reasons})")


def unsettled_lines(cluster: health_pb2.ClusterHealth) -> list[Line]:
    """Return a line with the members that are neither the primary nor a replica; none if there are none."""
    roles = [
        f"{endpoint_text(member.endpoint)} is {enum_word(topology_pb2.Role, member.role)}"
        for member in cluster.members
        if member.role not in _SETTLED
    ]
    return [line("roles: ", warn(", ".join(roles)))] if roles else []


def _upstream(upstream: Upstream) -> Line:
    name = f", channel {upstream.channel.name}" if upstream.channel.name else ""
    state = (good if upstream.state == Upstream.STATE_ACCEPTED else warn)(enum_word(Upstream.State, upstream.state))
    return line(
        "upstream ",
        endpoint_text(upstream.channel.source),
        f"{name}: ",
        state,
        ", stopped" if upstream.stopped else "",
        ", no login check" if upstream.skip_login_check else "",
    )


def standby_line(standby: cluster_pb2.Standby) -> Line:
    lag = f"{duration_text(standby.lag)} behind" if standby.HasField("lag") else "its lag is not known"
    state = warn(standby.problem) if standby.problem else f"its primary is {endpoint_text(standby.primary)}"
    return line("standby ", strong(standby.name), ": ", state, f", {lag}")


def standbys_lines(cluster: str, response: cluster_pb2.GetStandbysResponse) -> list[Line]:
    if not response.standbys:
        return [line("cluster ", strong(cluster), " has no standby")]
    silence = "" if response.primary_responds else bad(", which does not respond")
    lines = [line(strong(response.active), f" has the primary, {endpoint_text(response.primary)}", silence)]
    for standby in response.standbys:
        loss = line(f"if {response.active} were gone now, a promotion would lose ", _loss(standby, response))
        lines += [standby_line(standby), *indent([_members_line(standby), loss])]
    return lines


def _members_line(standby: cluster_pb2.Standby) -> Line:
    return line(f"members: {', '.join(map(endpoint_text, standby.members))}")


def _loss(standby: cluster_pb2.Standby, response: cluster_pb2.GetStandbysResponse) -> Cell:
    if not standby.HasField("missing_transactions"):
        return warn("an unknown number of transactions")
    count = f"{standby.missing_transactions} {'transaction' if standby.missing_transactions == 1 else 'transactions'}"
    if not response.primary_responds:
        return warn(f"{count}, and any that {endpoint_text(response.primary)} has committed since it was last read")
    return warn(count) if standby.missing_transactions else good("only transactions in transit")


def last_promotion_lines(cluster: health_pb2.ClusterHealth, now: datetime) -> list[Line]:
    """Return when a promotion was last seen to work, and its outage."""
    if not cluster.HasField("last_promotion"):
        return []
    promotion = cluster.last_promotion
    kind = f", a {name_procedure(promotion.kind)}" if promotion.kind else ""
    outage = f"; no writes for {format_outage(promotion.outage.ToTimedelta())}" if promotion.HasField("outage") else ""
    return [line(f"last promotion: {age_text(promotion.publish_time, now)} ago{kind}{outage}")]


def planned_work_lines(cluster: health_pb2.ClusterHealth, now: datetime) -> list[Line]:
    """Return the drained servers, an unfinished roll, and the drill."""
    work, lines = cluster.planned_work, list[Line]()
    for server in work.drained:
        since = f" by {server.owner} for {age_text(server.begin_time, now)}: {server.reason}"
        lines.append(line(warn(f"{server.endpoint} is {name_drain_state(server)}"), since))
    if work.roll.remaining:
        lines.append(line(warn(f"rolling restart by {work.roll.owner}"), f", left: {', '.join(work.roll.remaining)}"))
    if work.drill.problem:
        lines.append(line(warn(f"switchover drill of {time_text(work.drill.last_time)}"), f": {work.drill.problem}"))
    if work.drill.HasField("next_time"):
        lines.append(
            line(f"next switchover drill: {time_text(work.drill.next_time)}", ", weekly" if work.drill.weekly else "")
        )
    return lines


def _remarks(member: ClusterMember, cluster: health_pb2.ClusterHealth, *, is_monitored: bool) -> Iterator[str]:
    if not is_monitored:
        yield f"has the role {enum_word(topology_pb2.Role, member.role)}, but is not monitored"
    if member.server_uuid == cluster.partner:
        yield "is the declared co-primary"
    if member.drift and all(replica.endpoint != member.endpoint for replica in cluster.replicas):
        yield drift_text(map(drift_from_proto, member.drift), subject="").lstrip()
    if member.HasField("next_try_time"):
        yield f"gets no automatic recovery attempt before {time_text(member.next_try_time)}"


def _pause_lines(cluster: health_pb2.ClusterHealth) -> list[Line]:
    if not cluster.HasField("pause"):
        return []
    until = f" until {time_text(cluster.pause.end_time)}" if cluster.pause.HasField("end_time") else ""
    return [line(warn(f"paused{until} by {cluster.pause.owner}: {cluster.pause.reason}"))]


def declaration_lines(declaration: cluster_pb2.Declaration, *, is_plan: bool) -> list[Line]:
    lines = [line(effect) for effect in declaration.effects]
    for abandoned in () if is_plan and declaration.impact.gives_up else declaration.abandoned:
        what = abandoned.gtid_set or "unknown transactions: it could not be compared"
        lines.append(line(bad("given up"), f" on {endpoint_text(abandoned.instance)}: {what}"))
    return wrapped(
        [line("plan; nothing was changed:"), *indent(lines), *consequence_lines(declaration.impact)]
        if is_plan
        else lines
    )

"""Views of the Raft group: members, leader, problems, settings."""

from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Final

from primacy.consensus.v1 import consensus_pb2 as pb

from services.ctl.text import (
    Cell,
    Line,
    bad,
    columns,
    dim,
    duration_text,
    enum_code,
    enum_word,
    good,
    line,
    strong,
    warn,
)

BLOCKER_SENTENCES: Final[Mapping[str, str]] = {
    "NO_QUORUM": "only a minority of the voting nodes is in contact; start or reconnect nodes",
    "NO_BACKEND": "it cannot use the shared backend database, so it starts no recovery",
    "STORE_STALLED": "writes to its data store take too long; check its disk",
    "STORE_FAILED": "its data store failed or is full; check its disk; it then recovers automatically",
    "NO_LEADER": "there is no leader, so no recovery can start",
    "QUARANTINED": (
        "its data store may have lost data, so it neither votes nor acknowledges; replace it with a new node"
    ),
    "CLOCK_DRIFT": "it cannot act as leader, because a node's clock drifts by more than 1 %; fix the clock",
    "NOT_READY": "the recovery service on its node does not respond, or cannot probe servers; see `primacy status`",
    "CATCHING_UP": "it lags far behind the leader node; wait, or check its disk and network",
    "VERSION": "its primacy version is too old for the other nodes; upgrade it",
    "REMOVED": "it was removed from the group of primacy nodes; stop it, or add it as a new node",
}


def group_lines(group: pb.GetStatusResponse) -> list[Line]:
    """Return the full status: a summary, one line per member, then open operations and problems."""
    rows = [_TITLES, *(_peer_cells(group, peer) for peer in group.peers)]
    return [
        _headline(group),
        *columns(rows),
        *(_hold_line(hold) for hold in group.holds),
        *_problem_lines(group),
    ]


def _headline(group: pb.GetStatusResponse) -> Line:
    leader: Cell = line("led by ", strong(group.leader.name)) if group.HasField("leader") else bad("no leader")
    lease: Line = ()
    if group.HasField("leader_lease_valid_for"):
        lease = line(", ", good(f"lease valid for {duration_text(group.leader_lease_valid_for)}"))
    elif group.role == pb.ROLE_LEADER:
        lease = line(", ", bad("no lease"))
    handing = line(", ", warn("transferring leadership")) if group.draining else ()
    return line(
        leader,
        f" in term {group.term}",
        lease,
        handing,
        "; ",
        _quorum(group),
        f"; log {group.commit_index}/{group.applied_index}",
        dim(f"  seen by {group.member.name}, version {group.group_version}"),
    )


def _quorum(group: pb.GetStatusResponse) -> Cell:
    if group.shared_backend:
        text = f"shared backend {group.shared_backend}"
        return bad(text) if group.backend_problem else text
    text = f"{group.quorum_have} voter{'' if group.quorum_have == 1 else 's'} in contact, {group.quorum_need} needed"
    if group.quorum_have < group.quorum_need:
        return bad(text)
    return text if group.quorum_spare else warn(f"{text}, none to spare")


_TITLES: Final[Sequence[Cell]] = tuple(
    dim(title) for title in ("NAME", "ID", "KIND", "LAG", "CONTACT", "ROUND TRIP", "CLOCK", "STORE", "PREF", "NOTES")
)


def _peer_cells(group: pb.GetStatusResponse, peer: pb.PeerStatus) -> Sequence[Cell]:
    leads = peer.member.member_id == group.leader.member_id != 0
    store = peer.store_health or "-"
    return (
        strong(peer.member.name),
        str(peer.member.member_id),
        good("leader") if leads else enum_word(pb.MemberKind, peer.member.kind),
        str(peer.lag) if peer.match_index else "-",
        f"{duration_text(peer.last_contact)} ago" if peer.HasField("last_contact") else warn("never"),
        duration_text(peer.round_trip) if peer.HasField("round_trip") else "-",
        f"{peer.clock_rate_ppm:+d} ppm" if peer.HasField("clock_rate_ppm") else "-",
        store if store in ("ok", "-") else warn(store),
        str(peer.member.preference),
        line(*_notes(group, peer)),
    )


def _notes(group: pb.GetStatusResponse, peer: pb.PeerStatus) -> list[Cell]:
    notes: list[Cell] = [dim(f"{peer.member.site} ")] if peer.member.site else []
    if peer.quarantined:
        notes.append(bad("quarantined "))
    if peer.replication == "snapshot":
        notes.append(warn("receives a snapshot "))
    if group.role == pb.ROLE_LEADER and not peer.ready:
        notes.append(warn("not ready "))
    return notes


def _problem_lines(group: pb.GetStatusResponse) -> list[Line]:
    blockers = [enum_code(pb.Blocker, blocker) for blocker in group.blockers]
    return [
        *(line(bad(code), ": ", BLOCKER_SENTENCES.get(code, "")) for code in blockers),
        *([line(bad("shared backend"), f": {group.backend_problem}")] if group.backend_problem else []),
        *([line(bad("quarantined"), f": {group.quarantine}")] if group.quarantine else []),
        *(line(warn("warning"), f": {warning}") for warning in group.warnings),
    ]


def _hold_line(hold: pb.Hold) -> Line:
    return line(
        "on hold: "
        f"step {hold.step} of recovery {hold.recovery_id} may still be running, for up to {duration_text(hold.bound)}",
        dim(f"  token {hold.fencing_token}"),
    )


def member_lines(members: Sequence[pb.Member]) -> list[Line]:
    """Return one line per member, aligned, with column titles."""
    titles = tuple(dim(title) for title in ("NAME", "ID", "KIND", "RAFT", "API", "RECOVERY", "SITE", "PREF", "STORE"))
    return columns([titles, *(_member_cells(member) for member in members)])


def _member_cells(member: pb.Member) -> Sequence[Cell]:
    return (
        strong(member.name),
        str(member.member_id),
        enum_word(pb.MemberKind, member.kind),
        member.raft_endpoint,
        member.api_endpoint,
        member.recovery_endpoint or "-",
        member.site or "-",
        str(member.preference),
        member.incarnation or "-",
    )


def changed_lines(summary: str, members: Sequence[pb.Member], warnings: Sequence[str], dry_run: bool) -> list[Line]:
    """Return the result of a change, the resulting members, and warnings."""
    head = line(warn("dry run, nothing was changed; result would be: "), summary) if dry_run else line(good(summary))
    return [head, *member_lines(members), *(line(warn("warning"), f": {warning}") for warning in warnings)]


def leads_line(leader: pb.Member, term: int, dry_run: bool) -> Line:
    """Return the leader after a transfer or a dry run."""
    if dry_run:
        return line("dry run, nothing was changed; the new leader would be ", strong(leader.name))
    return line(strong(leader.name), good(" leads"), f" in term {term}")


def leadership_line(seen: pb.WatchLeaderResponse, now: datetime) -> Line:
    """Return one message of a watch as a line."""
    leader: Cell = strong(seen.leader.name) if seen.HasField("leader") else bad("no node")
    names = ", ".join(_short(member) for member in seen.members)
    return line(
        dim(f"{now:%H:%M:%S.%f}"[:-3] + "Z "),
        leader,
        f" leads in term {seen.term}",
        good(", lease valid here") if seen.leads_with_lease else "",
        warn(", transferring leadership") if seen.draining else "",
        f"; members at {seen.configuration_index}: {names}",
    )


def _short(member: pb.Member) -> str:
    return f"{member.name} (learner)" if member.kind == pb.MEMBER_KIND_LEARNER else member.name

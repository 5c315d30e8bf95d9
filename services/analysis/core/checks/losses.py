"""Finds transactions that the current primary lacks: lost with a former primary, or committed on a replica. Pure.

Transactions are lost if a former primary had them and clients may rely on them. They are computed from the journal of
recoveries and the current GTID sets of the servers, so every node reports the same, even after a restart. The report
ends when the current primary has them, an operator rejoins or rebuilds the former primary, or the recovery is
acknowledged. Transactions that no client saw committed are no loss and no risk: they only keep their server detached.
"""

from collections.abc import Iterable, Iterator
from copy import replace
from dataclasses import dataclass
from typing import Final

from services.analysis.core.registry import Consequences, EndedRecovery
from services.analysis.core.view import ClusterView, Seen
from services.shared.advice.advice import NO_ADVICE, Advice, StartServer, by_hand
from services.shared.advice.binary_log import advise_unlogged
from services.shared.mysql.extra_transactions import Has, Unknown, newest_by_server, written_as_replica
from services.shared.topology.drift import drift_text, handling_of
from services.shared.topology.gtid import (
    NO_GTIDS,
    GtidSet,
    find_missing,
)
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.role import Role
from services.shared.topology.server import Flavor
from services.shared.topology.unlogged import why_log_is_off, why_unlogged

_MAX_GTID_TEXT: Final = 200
"""Maximum length of a GTID set in a sentence; the finding contains the full set."""


@dataclass(frozen=True, slots=True)
class Claim:
    """The recorded transactions of one former primary that were neither recovered nor acknowledged.

    Attributes:
        lost: Transactions that it had and the current primary lacked.
        harmless: Transactions that only it had, and whose commit was not confirmed to any client.
        exported_by: The rebuild that has exported them; empty = none.
    """

    former: InstanceKey
    lost: str = ""
    harmless: str = ""
    exported_by: str = ""


def open_claims(recoveries: Iterable[EndedRecovery]) -> dict[str, Claim]:
    """Return the claims by server UUID, or by endpoint if the UUID is unknown.

    The lost transactions of a rival are a separate claim. Those that its fence lists again then count for the fence,
    so that an acknowledgement of the fence ends their report. A claim ends when its server is promoted before it has
    rejoined: its transactions are then those of the cluster.

    Args:
        recoveries: The recoveries of one cluster, oldest first.
    """
    claims: dict[str, Claim] = {}
    detached: set[str] = set()
    unfenced_rivals: set[str] = set()
    for recovery in recoveries:
        server = recovery.failed_server_uuid or str(recovery.failed)
        is_former = recovery.consequences in (Consequences.REPLACED, Consequences.FENCED)
        if is_former:
            detached.add(server)
        if recovery.consequences is Consequences.REPLACED and (successor := recovery.successor_server_uuid) in detached:
            detached.remove(successor)
            unfenced_rivals.discard(successor)
            if successor in claims and not claims[successor].exported_by:
                del claims[successor]
        if recovery.consequences is Consequences.REPLACED and not recovery.acknowledged:
            for rival in recovery.rivals:
                before = claims.get(rival.server_uuid, Claim(rival.instance))
                claims[rival.server_uuid] = replace(before, lost=_joined(before.lost, rival.lost), exported_by="")
                detached.add(rival.server_uuid)
                unfenced_rivals.add(rival.server_uuid)
        if recovery.consequences is Consequences.FENCED and recovery.lost and server in unfenced_rivals:
            unfenced_rivals.remove(server)
            claims[server] = _without(claims[server], recovery.lost)
        if (is_former or (recovery.exported and server in detached)) and not recovery.acknowledged:
            before = claims.get(server, Claim(recovery.failed))
            lost, harmless = _joined(before.lost, recovery.lost), _joined(before.harmless, recovery.harmless)
            exported_by = recovery.recovery_id if recovery.exported and recovery.lost else before.exported_by
            claims[server] = Claim(recovery.failed, lost, harmless, "" if is_former and recovery.lost else exported_by)
        if recovery.consequences is Consequences.REJOINED:
            detached.discard(server)
            unfenced_rivals.discard(server)
            if server in claims and not (recovery.automatic and claims[server].lost):
                del claims[server]
    return claims


def _without(claim: Claim, found: str) -> Claim:
    """Return a claim without some of its lost transactions; unchanged if a set was shortened."""
    rest = NO_GTIDS if found == claim.lost else GtidSet.recorded(claim.lost) - GtidSet.recorded(found)
    return replace(claim, lost=str(rest)) if rest.is_known else claim


def _joined(*sets: str) -> str:
    return ",".join(filter(None, sets))


def lost_transactions(view: ClusterView) -> Iterator[Seen]:
    """Yield each former primary with transactions that the current primary lacks."""
    present = view.recorded_primary
    for server, claim in open_claims(view.context.recoveries).items():
        former = next(
            (instance for instance in view.in_order() if server in (instance.server_uuid, str(instance.key))), None
        )
        if present is None or (former is not None and former.key == present.key):
            continue
        extra = Unknown("it is no longer monitored") if former is None else view.only_on(former)
        remaining = replace(claim, lost="") if former is not None and _has_arrived(claim, former, present) else claim
        lost = _still_lost(remaining, extra.transactions if isinstance(extra, Has) else NO_GTIDS, present)
        if lost:
            yield _describe_loss(former or Instance(claim.former), lost, present, claim.exported_by)


def _still_lost(claim: Claim, only_there: GtidSet, present: Instance) -> GtidSet:
    """Return the recorded or existing transactions of a former primary that the current one is known to lack."""
    lost = GtidSet.recorded(claim.lost)
    # MariaDB GTIDs compare by sequence number only, so a higher position of the primary proves nothing.
    if lost and not present.traits.has_gtid_positions:
        lost -= GtidSet.recorded(present.executed_gtid_set)
    if only_there:
        lost |= only_there - GtidSet.recorded(claim.harmless)
    return lost if lost.is_known else only_there


def _has_arrived(claim: Claim, former: Instance, present: Instance) -> bool:
    """Return whether a MariaDB primary has received lost transactions since, from the other half of a pair.

    That server sends its own in order. So a later one proves them, unless it has lost them itself or was rebuilt.
    """
    state = present.mariadb_gtid_state
    if state is None or former.key not in present.sources or former.setback is not None or claim.exported_by:
        return False
    logged, lost = newest_by_server(state.binlog_state), present.gtids_in(claim.lost)
    return lost.is_known and all(
        origin[1] == former.server_id and last <= logged.get(origin, 0)
        for origin, last in newest_by_server(str(lost)).items()
    )


def _describe_loss(server: Instance, lost: GtidSet, present: Instance, export: str) -> Seen:
    text, former, answers = str(lost), server.key, server.responds
    if export:
        advice = by_hand(
            f"re-apply the missing transactions on {present.key}; `primacy history {export}` shows their file"
        )
    else:
        advice = NO_ADVICE if answers else Advice.of(StartServer.of(server, with_data=True))
    verb = "has" if answers and not export else "had"
    description = (
        f"it {verb} {_counted(lost)} that the primary {present.key} lacks, and that clients may have seen committed"
    )
    return Seen(former, f"{description} ({_shown(text)})", advice, text)


def set_back_primaries(view: ClusterView) -> Iterator[Seen]:
    """Yield each server whose position went backwards while it was the primary, or that has written after that.

    The present primary comes first and alone: other servers may have the only copy of what it has lost.
    """
    primary = view.recorded_primary
    for server in (primary,) if primary is not None and primary.setback is not None else view.in_order():
        setback = server.setback and server.setback.whole
        if setback is None or (setback.of_replica and not setback.reused):
            continue
        text = f"the primary {server.key}" if server is primary else "it"
        text += f" has lost transactions ({_shown(setback.gtid_set)})" if setback.gtid_set else " may have lost data"
        text += ", for example in a restore or a power cut: its binary log position went backwards"
        may_differ = setback.reused or not setback.gtid_set
        text += ". New writes may have reused those GTIDs" if setback.reused else ""
        text += ", so its rows may differ from those of other servers" if may_differ else ""
        compare = by_hand(
            f"compare the rows of {server.key} with those of the other servers, back up each server that differs, and "
            "copy the lost rows that you need to the primary. Until then, restart no stopped replica, "
            "which would mix the two histories"
        )
        yield Seen(server.key, text, compare if may_differ else NO_ADVICE, setback.gtid_set)


def unlogged_writes(view: ClusterView) -> Iterator[Seen]:
    """Yield each primary with replicas whose binary log is off, or fails to prove a strict durability."""
    durability = view.context.durability
    is_strict = durability is not None and durability.is_strict
    for primary in view.writers if len(view.instances) > 1 else ():
        if reason := why_unlogged(primary) if is_strict else why_log_is_off(primary):
            yield Seen(primary.key, reason, advise_unlogged(primary))


def _shown(text: str) -> str:
    return text if len(text) <= _MAX_GTID_TEXT else f"{text[:_MAX_GTID_TEXT]}…"


def unacknowledged_transactions(view: ClusterView) -> Iterator[Seen]:
    """Yield each detached former primary of whose errant transactions a fence has proven that no client saw any."""
    proven: dict[str, str] = {}
    for recovery in view.context.recoveries:
        if recovery.consequences is Consequences.REJOINED or recovery.lost:
            proven.pop(recovery.failed_server_uuid, None)
        elif recovery.consequences is Consequences.REPLACED or recovery.harmless:
            proven[recovery.failed_server_uuid] = recovery.harmless
    for server in view.in_order():
        harmless = proven.get(server.server_uuid)
        if not harmless or server.takes_writes or server.setback is not None:
            continue
        extra = view.only_on(server)
        if isinstance(extra, Has) and GtidSet.recorded(harmless).covers(extra.transactions):
            text = (
                "it needs a rebuild: "
                f"it has {_counted(extra.transactions)} that the primary lacks, "
                "but whose commit was never confirmed to a client"
            )
            yield Seen(server.key, text, gtid_set=str(extra.transactions))


def _counted(transactions: GtidSet) -> str:
    return "1 transaction" if (count := transactions.count()) == 1 else f"{count} transactions"


def errant_transactions(view: ClusterView) -> Iterator[Seen]:
    """Yield each server with errant transactions, which its sources or the primary lack, unless they are classified."""
    reported = {seen.instance for check in (lost_transactions, unacknowledged_transactions) for seen in check(view)}
    for instance in view.in_order():
        extra = view.only_on(instance)
        errant = str(extra.transactions) if isinstance(extra, Has) else ""
        errant = errant or (_errant_by_lineage(instance, view) if instance.errant_gtid_set else "")
        if not errant and instance.key in view.context.progress:
            errant = view.context.progress[instance.key].extra
        if errant and instance.key not in reported:
            yield Seen(instance.key, f"it has errant transactions: {_shown(errant)}", gtid_set=errant)
        elif not errant and instance.key not in reported and (newest := _overtaken_write(instance, view)):
            yield Seen(instance.key, f"it has errant transactions, the newest of which is {newest}")
        elif instance.role is Role.DIVERGED and instance.sources and not _is_explained_by_setback(instance, view):
            text = "it has diverged: its data may differ from the primary's, even if the GTIDs match"
            yield Seen(instance.key, drift_text(instance.drift) or text)


def data_drift(view: ClusterView) -> Iterator[Seen]:
    """Yield each responding replica with drift, unless its errant transactions are reported."""
    replicas = (server for server in view.in_order() if server.drift and server.role is Role.REPLICA)
    for replica in replicas:
        reported = (seen.instance for check in (lost_transactions, errant_transactions) for seen in check(view))
        if handling_of(replica.drift).is_alarm and not replica.reading.has_failed and replica.key not in reported:
            yield Seen(replica.key, drift_text(replica.drift))


def _is_explained_by_setback(server: Instance, view: ClusterView) -> bool:
    return any(
        seen.instance == server.key or view.at(seen.instance) is view.recorded_primary
        for seen in set_back_primaries(view)
    )


def _overtaken_write(replica: Instance, view: ClusterView) -> str:
    """Return the last write to a MariaDB replica, which its position hides once it has applied a later transaction."""
    primary = view.primary
    if primary is None or not view.is_in_place(primary) or primary.sources:
        return ""
    if replica.group or len(view.sources[replica.key]) != 1:
        return ""
    try:
        return written_as_replica(replica, primary)
    except ValueError:
        return ""


def _errant_by_lineage(instance: Instance, view: ClusterView) -> str:
    """Return the errant set without the transactions that an ancestor has executed or originated."""
    ancestors = view.ancestors_of(instance)
    if ancestors is None:
        return ""
    if not instance.traits.has_gtid_sets:
        return instance.errant_gtid_set
    errant = find_missing(Flavor.MYSQL, instance.errant_gtid_set, *(above.executed_gtid_set for above in ancestors))
    return str(errant.without_uuids(ancestor.server_uuid for ancestor in ancestors).or_empty())

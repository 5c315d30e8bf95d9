"""The evidence for a finding: the last probe of each server, its age, and the votes of the other nodes. No I/O.

The decision table does not use the votes of other nodes: each node reaches its vote independently. They are
attached to the finding, so that a recovery can require the agreement of several nodes.

If a finding needs newer evidence, the servers to probe immediately are selected here. Discovery starts a burst of
probes on each suspicion; these probes start if the finding lasts longer than that burst. Restarting replication would
also provide evidence, but requires the lease, so a finding only recommends it.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Final

from primacy.analysis.v1.analysis_pb2 import Witness

from services.analysis.core.kinds import Emergency, consequence_of
from services.analysis.core.memory import Memory
from services.analysis.core.model import AnalysisLimits, Finding, PeerMessage
from services.analysis.core.replica import allowed_silence
from services.shared.mapping import duration_to_proto
from services.shared.registry.items import moment
from services.shared.registry.observers import Observer, ObserverStanding
from services.shared.topology.channel import ReplicationChannel
from services.shared.topology.findings import FindingKind
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.reading import STALE_AFTER, SuspicionCause


def witnesses_of(
    subject: Instance, replicas: Sequence[Instance], memory: Memory, limits: AnalysisLimits, now: datetime
) -> tuple[Witness, ...]:
    """Return the evidence from an instance, then from its direct replicas, by endpoint."""
    names = frozenset((subject.key, *subject.other_endpoints))
    own = _witness(subject, _own(subject), now, valid=not subject.reading.has_failed)
    others = (
        _witness(replica, _as_replica(replica, names, memory, limits), now, valid=replica.reading.succeeded)
        for replica in replicas
    )
    return (own, *others)


def _witness(instance: Instance, facts: Iterable[str], now: datetime, *, valid: bool) -> Witness:
    seen_time = instance.reading.last_seen_time
    age = None if seen_time is None else max(timedelta(), now - seen_time)
    return Witness(instance=str(instance.key), valid=valid, age=duration_to_proto(age), seen="; ".join(facts))


def _own(instance: Instance) -> Iterator[str]:
    yield _reading(instance)
    if instance.read_only is not None:
        yield f"read_only {'on' if instance.read_only else 'off'}"
    suspicion = instance.suspicion
    if suspicion is not None and suspicion.cause is not SuspicionCause.UNKNOWN:
        since = moment(suspicion.begin_time, "%H:%M:%S.%f")
        yield f"suspected since {since}: {suspicion.cause.value.replace('_', ' ')}"


def _reading(instance: Instance) -> str:
    reading = instance.reading
    if reading.last_seen_time is None:
        return f"never read: {reading.error}" if reading.error else "never read"
    if reading.is_current:
        return "it responds"
    if reading.outdated:
        return "its last probe succeeded, but the result is outdated: this node is late with its probes"
    partly = ", after the server had answered some of its queries" if reading.partial_success else ""
    if not reading.succeeded:
        return f"the last probe failed{partly}: {reading.error}" if reading.error else f"the last probe failed{partly}"
    return "a probe has been hanging for longer than the limit"


def _as_replica(
    replica: Instance, source: frozenset[InstanceKey], memory: Memory, limits: AnalysisLimits
) -> Iterator[str]:
    yield _reading(replica)
    for channel in replica.channels:
        if channel.source in source:
            yield from _channel(replica, channel, memory, limits)


def _channel(replica: Instance, channel: ReplicationChannel, memory: Memory, limits: AnalysisLimits) -> Iterator[str]:
    error = f" (error {channel.io_errno})" if channel.io_errno else ""
    io, sql = channel.thread_words
    yield f"IO thread {io}{error}, SQL thread {sql}"
    lag = channel.known_lag
    limit = f"limit {limits.lag.total_seconds():g} s"
    yield "lag not known" if lag is None else f"lag {lag.total_seconds():g} s ({limit})"
    silence, allowed = memory.silence(replica, channel), allowed_silence(channel)
    if silence is not None and allowed is not None:
        yield f"received nothing for {silence.total_seconds():.1f} s ({allowed.total_seconds():g} s are allowed)"


PAUSE: Final = timedelta(seconds=1)
"""Minimum time between two probes of an instance, and between the start of a finding and the first probe."""


class ProbeRequests:
    """Remembers which instances were probed recently."""

    def __init__(self, fed_by: Callable[[InstanceKey], Iterable[InstanceKey]]) -> None:
        self._fed_by = fed_by
        self._read: dict[InstanceKey, datetime] = {}

    def due(self, findings: Iterable[Finding], now: datetime, limit: int) -> tuple[InstanceKey, ...]:
        """Return at most `limit` instances to probe now; the others stay due.

        Findings that are skipped because of a downtime request no probes.
        """
        self._read = {key: time for key, time in self._read.items() if time <= now < time + PAUSE}
        wanted = dict.fromkeys(key for finding in findings for key in self._wanted(finding, now))
        chosen = tuple(key for key in wanted if key not in self._read)[:limit]
        self._read.update(dict.fromkeys(chosen, now))
        return chosen

    def _wanted(self, finding: Finding, now: datetime) -> Iterator[InstanceKey]:
        if finding.skippable or finding.detect_time is None or now < finding.detect_time + PAUSE:
            return
        for emergency in consequence_of(finding.kind).emergency:
            match emergency:
                case Emergency.READ_INSTANCE:
                    yield finding.instance
                case Emergency.READ_SOURCE:
                    yield from finding.sources
                case Emergency.READ_REPLICAS:
                    yield from self._fed_by(finding.instance)
                case Emergency.RESTART_REPLICATION | Emergency.NOTE_POSITION:
                    pass  # This needs no probe: the analyst records positions itself.


WAIT: Final = timedelta(milliseconds=300)
"""How long after the start of a finding to wait for the votes of the other nodes. Each node probes independently,
and its kernel reports a broken connection, so the same vote arrives within milliseconds unless the node differs."""
SETTLED: Final = timedelta(seconds=2)
"""Verdicts must differ for this long to count as a disagreement; before, a node may only be late."""

_BLIND: Final = frozenset(
    {
        FindingKind.DEAD_PRIMARY_WITHOUT_REPLICAS,
        FindingKind.DEAD_PRIMARY_AND_REPLICAS,
        FindingKind.DEAD_INTERMEDIATE_AND_REPLICAS,
    }
)
"""A node that reaches neither an instance nor its replicas may itself be partitioned from the network."""


@dataclass(slots=True)
class _Peer:
    name: str
    heard: bool = False
    votes: dict[InstanceKey, tuple[FindingKind, datetime]] = field(default_factory=dict)


class PeerVotes:
    """The votes of the other nodes, by the endpoint of their analysis."""

    def __init__(self, node: str = "", peers: Sequence[str] = ()) -> None:
        self._node = node
        self._peers = {peer: _Peer(peer) for peer in peers}

    def set_peers(self, peers: Sequence[str]) -> bool:
        """Keep the votes of these nodes only, of which new ones are silent; return whether the nodes changed."""
        before = self._peers
        self._peers = {peer: before.get(peer) or _Peer(peer) for peer in peers}
        return self._peers.keys() != before.keys()

    def take(self, peer: str, message: PeerMessage, now: datetime, *, first: bool = False) -> set[InstanceKey]:
        """Apply a message from a node; return the instances for which its vote may have changed.

        Args:
            first: This is the first message of a stream: it replaces all earlier votes.
        """
        changes, staleness = message.changes, message.staleness
        known = self._peers[peer]
        known.name = message.node or peer
        touched = {vote.instance for vote in changes.changed} | set(changes.ended)
        if first:
            touched |= known.votes.keys()
            known.votes = {}
        for key in changes.ended:
            known.votes.pop(key, None)
        for vote in changes.changed:
            known.votes[vote.instance] = (vote.kind, now - vote.held)
        heard = staleness is not None and staleness <= STALE_AFTER
        if heard is not known.heard:
            known.heard = heard
            touched |= known.votes.keys()
        return touched

    def lose(self, peer: str) -> set[InstanceKey]:
        """Record that a node no longer responds; return the instances for which it had reported a vote."""
        known = self._peers[peer]
        known.heard = False
        return set(known.votes)

    def observers_of(self, key: InstanceKey, kind: FindingKind, since: datetime | None) -> tuple[Observer, ...]:
        """Return the vote of each node on an instance with a finding: this node first, the others by endpoint."""
        own = Observer(self._node, ObserverStanding.AGREES, kind.orchestrator_code, since)
        return (own, *(_observer(self._peers[peer], key, kind) for peer in sorted(self._peers)))

    def any_reaches(self, key: InstanceKey) -> bool:
        """Return whether an instance responds to another node."""
        kinds = (peer.votes[key][0] for peer in self._peers.values() if peer.heard and key in peer.votes)
        return any(not kind.unreachable and not kind.dead for kind in kinds)

    def differing(self, key: InstanceKey, kind: FindingKind, since: datetime, now: datetime) -> tuple[Observer, ...]:
        """Return this node and the nodes that have disagreed with it for a while; empty if there are none.

        Args:
            kind: The vote of this node, which may be `NO_PROBLEM`.
        """
        others = [peer for peer in map(self._peers.get, sorted(self._peers)) if peer is not None and peer.heard]
        observers = tuple(
            _observer(peer, key, kind)
            for peer in others
            if key in peer.votes and _differ(kind, peer.votes[key][0]) and now - peer.votes[key][1] >= SETTLED
        )
        if not observers or now - since < SETTLED:
            return ()
        return (Observer(self._node, ObserverStanding.AGREES, kind.orchestrator_code, since), *observers)

    def actionable_among(self, keys: Sequence[InstanceKey]) -> set[InstanceKey]:
        """Return those of some instances for which a responding node reports an actionable finding."""
        heard = [peer.votes for peer in self._peers.values() if peer.heard]
        return {key for votes in heard for key in keys if key in votes and consequence_of(votes[key][0]).actionable}

    def instances(self) -> Iterator[InstanceKey]:
        """Yield every instance for which a responding node reports an actionable finding."""
        for peer in self._peers.values():
            if peer.heard:
                yield from (key for key, (kind, _) in peer.votes.items() if consequence_of(kind).actionable)


def _observer(peer: _Peer, key: InstanceKey, kind: FindingKind) -> Observer:
    vote = peer.votes.get(key) if peer.heard else None
    if vote is None:
        return Observer(peer.name, ObserverStanding.SILENT)
    theirs, since = vote
    return Observer(peer.name, _standing(kind, theirs), theirs.orchestrator_code, since)


def _standing(ours: FindingKind, theirs: FindingKind) -> ObserverStanding:
    if consequence_of(theirs).recovery is consequence_of(ours).recovery:
        return ObserverStanding.AGREES
    return ObserverStanding.BLIND if theirs in _BLIND else ObserverStanding.DIFFERS


def _differ(ours: FindingKind, theirs: FindingKind) -> bool:
    return consequence_of(theirs).recovery is not consequence_of(ours).recovery

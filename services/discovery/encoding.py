"""Encodes snapshots and changes as messages of limited size. No I/O.

Encoding an instance takes 0.15 ms, so its encoded form is cached and used for all clients. While only times and
positions have changed, the cached form is sent with a `ReadingUpdate`, which takes a fifth of that time. (Messages are
combined as length-delimited fields, see "Encoding" in the Protocol Buffers Documentation.)
"""

import asyncio
from collections.abc import Callable, Iterable, Iterator
from copy import replace
from datetime import timedelta
from itertools import chain
from typing import Final

from primacy.discovery.v1 import discovery_pb2 as pb
from primacy.topology.v1 import topology_pb2

from services.discovery.convert import endpoints_to_proto, instance_to_bytes, progress_to_response
from services.discovery.core.model import Delta, TopologyTooLarge
from services.discovery.core.topology.change import has_only_new_positions
from services.discovery.core.topology.feed import NumberedDelta
from services.shared.mapping import duration_to_proto
from services.shared.topology.convert import cluster_to_proto, reading_update_to_proto, snapshot_to_proto
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.reading_update import reading_update_of
from services.shared.topology.snapshot import TopologySnapshot

PART_COUNT: Final = 300
"""Maximum number of instances in one message: encoding it blocks the event loop, and so all probes, for 45 ms. Smaller
messages delay the snapshot of a busy node, because each waits for the event loop: with 100 instances in each, a
snapshot of 10,000 took more than 20 s."""
PART_BYTES: Final = 1 << 20
"""A message ends with the instance that exceeds this size; the default limit of gRPC clients is four times as large."""
MAX_SNAPSHOT: Final = 60 << 20
"""Maximum size of a snapshot in a single message, for clients that do not accept parts; the gRPC limit here is 64
MiB."""
_LENGTH_DELIMITED: Final = 2


def field_number(message: type[object], name: str) -> int:
    """Return the field number of a protobuf field."""
    return int(message.DESCRIPTOR.fields_by_name[name].number)  # type: ignore[attr-defined]


_INSTANCES: Final = field_number(topology_pb2.TopologySnapshot, "instances")
_PART: Final = field_number(pb.SnapshotPart, "part")
_PROGRESS: Final = field_number(pb.WatchTopologyResponse, "progress")
_READINGS: Final = field_number(pb.Progress, "readings")
_CHANGED: Final = field_number(pb.TopologyDelta, "changed_instances")
_DELTA: Final = field_number(pb.WatchTopologyResponse, "delta")
_SNAPSHOT_PART: Final = field_number(pb.WatchTopologyResponse, "snapshot_part")


def _varint(value: int) -> bytes:
    encoded = bytearray()
    while value > 0x7F:
        encoded.append(value & 0x7F | 0x80)
        value >>= 7
    encoded.append(value)
    return bytes(encoded)


def embedded(number: int, message: bytes) -> bytes:
    """Return an encoded message as a field of another message."""
    return b"".join((_varint(number << 3 | _LENGTH_DELIMITED), _varint(len(message)), message))


class EncodedInstances:
    """A cache of encoded instances that all clients share."""

    def __init__(self) -> None:
        self._kept: dict[InstanceKey, tuple[Instance, bytes]] = {}

    def exactly(self, instance: Instance) -> bytes:
        """Return the current instance, encoded."""
        return self._form(instance, may_have_moved=False)[1]

    def roughly(self, instance: Instance) -> tuple[bytes, pb.ReadingUpdate | None]:
        """Return the cached encoding of an instance, and an update of its times and positions; None = no changes."""
        known, form = self._form(instance, may_have_moved=True)
        return form, None if known is instance else reading_update_to_proto(reading_update_of(instance, moved=True))

    def _form(self, instance: Instance, *, may_have_moved: bool) -> tuple[Instance, bytes]:
        kept = self._kept.get(instance.key)
        if kept is None or (
            kept[0] is not instance and not (may_have_moved and has_only_new_positions(kept[0], instance))
        ):
            kept = self._kept[instance.key] = (instance, instance_to_bytes(instance))
        return kept

    def retain(self, keys: Iterable[InstanceKey]) -> None:
        """Remove all instances except these."""
        for key in self._kept.keys() - set(keys):
            del self._kept[key]


def _batches[Item](items: Iterable[Item], form: Callable[[Item], bytes]) -> Iterator[tuple[list[bytes], bool]]:
    """Yield encoded items in batches of one message, and whether each is the last; without items, one empty batch."""
    batch: list[bytes] = []
    size = 0
    for item in items:
        if len(batch) == PART_COUNT or size > PART_BYTES:
            yield batch, False
            batch, size = [], 0
        batch.append(form(item))
        size += len(batch[-1])
    yield batch, True


def snapshot_in_parts(
    snapshot: TopologySnapshot, encoded: EncodedInstances, *, with_readings: bool
) -> Iterator[bytes]:  # fmt: skip
    """Yield the messages for a client that accepts a snapshot in parts.

    Args:
        encoded: The cache of encoded instances, which is updated.
        with_readings: The client accepts newer readings separately from the instances.
    """
    readings: list[pb.ReadingUpdate] = []

    def roughly(instance: Instance) -> bytes:
        form, reading = encoded.roughly(instance)
        readings.extend(() if reading is None else (reading,))
        return form

    head = snapshot_to_proto(replace(snapshot, instances={}))
    revision = pb.WatchTopologyResponse(revision=snapshot.revision).SerializeToString()
    for forms, last in _batches(snapshot.instances.values(), roughly if with_readings else encoded.exactly):
        part = b"".join((head.SerializeToString(), *(embedded(_INSTANCES, form) for form in forms)))
        rest = pb.SnapshotPart(last=last, readings=readings).SerializeToString()
        yield revision + embedded(_SNAPSHOT_PART, embedded(_PART, part) + rest)
        head.ClearField("clusters")
        readings.clear()


async def whole_snapshot(snapshot: TopologySnapshot, encoded: EncodedInstances) -> bytes:
    """Return a snapshot as one message, encoded in slices so that the event loop can continue with probes.

    Raises:
        TopologyTooLarge: It does not fit into a message.
    """
    fields = [snapshot_to_proto(replace(snapshot, instances={})).SerializeToString()]
    size = 0
    for forms, _ in _batches(snapshot.instances.values(), encoded.exactly):
        fields += (embedded(_INSTANCES, form) for form in forms)
        size += sum(map(len, forms))
        if size > MAX_SNAPSHOT:
            raise TopologyTooLarge(len(snapshot.instances))
        await asyncio.sleep(0)
    return b"".join(fields)


def change_in_parts(
    revised: NumberedDelta,
    staleness: timedelta,
    encoded: EncodedInstances,
    *,
    with_readings: bool = True,
    with_positions: bool = True,
) -> Iterator[bytes]:
    """Yield the messages of a change; a keep-alive message if it contains nothing for the client.

    Args:
        staleness: Time since the end of the last probe.
        encoded: The cache of encoded instances, which is updated.
        with_readings: The client accepts newer readings of unchanged instances separately.
        with_positions: The same for readings in which only positions have changed. Then a large change has several
            messages, of which only the last one has the revision.
    """
    delta = revised.delta
    if not with_readings:
        delta = replace(delta, changed={**delta.renewed, **delta.changed}, renewed={})
    if not with_positions:
        delta = replace(delta, positions_only=frozenset())
    parts = _deltas(delta, encoded), _updates(delta, staleness)
    # Several encoded parts of one field are merged when they are decoded.
    messages = chain(*parts) if with_positions else filter(None, map(b"".join, parts))
    revision = pb.WatchTopologyResponse(revision=revised.revision).SerializeToString()
    message = b""
    for following in messages:
        if message:
            yield message if with_positions else message + revision
        message = following
    yield (message or progress_to_response(0, staleness).SerializeToString()) + revision


def _deltas(delta: Delta, encoded: EncodedInstances) -> Iterator[bytes]:
    whole = [delta.changed[key] for key in delta.changed if key not in delta.positions_only]
    rest = pb.TopologyDelta(
        removed_instances=endpoints_to_proto(delta.removed),
        changed_clusters=[cluster_to_proto(cluster) for cluster in delta.changed_clusters.values()],
        removed_cluster_ids=sorted(delta.removed_clusters),
    ).SerializeToString()
    if not whole and not rest:
        return
    for forms, _ in _batches(whole, encoded.exactly):
        yield embedded(_DELTA, b"".join((rest, *(embedded(_CHANGED, form) for form in forms))))
        rest = b""


def _updates(delta: Delta, staleness: timedelta) -> Iterator[bytes]:
    moved = (
        reading_update_of(instance, moved=True)
        for key, instance in delta.changed.items()
        if key in delta.positions_only
    )
    head = pb.Progress(staleness=duration_to_proto(staleness)).SerializeToString()
    newer = map(reading_update_to_proto, chain(moved, map(reading_update_of, delta.renewed.values())))
    for forms, _ in _batches(newer, pb.ReadingUpdate.SerializeToString):
        if forms:
            yield embedded(_PROGRESS, b"".join((head, *(embedded(_READINGS, form) for form in forms))))

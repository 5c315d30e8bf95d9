"""The incidents of recovery, as items of the registry that no watcher gets.

They share that table, so that snapshots and stores keep the schema of the earlier releases.
"""

from typing import Final

from services.consensus.core.state.commands import Origin, PutItem, RemoveItem, StoreIncidents
from services.consensus.core.state.registry import Item, Registry
from services.consensus.core.state.rows import Change

INCIDENT: Final = "incident"
MAX_INCIDENTS: Final = 2_000
MAX_BYTES: Final = 8 << 20
"""Size of all incidents together: a snapshot has all of them."""
KEEP_MS: Final = 400 * 24 * 3_600_000
"""How long an incident is kept after its end."""
_PAGE_BYTES: Final = 1 << 20


def store_incidents(registry: Registry, index: int, now_ms: int, command: StoreIncidents) -> tuple[Change, ...]:
    """Write incidents, and delete the oldest ones beyond the limits. Open ones are deleted last."""
    changes: list[Change] = []
    for write in command.incidents:
        put = PutItem(Origin(), INCIDENT, write.incident_id, write.data, duration_ms=None if write.is_open else KEEP_MS)
        changes += registry.write(index, now_ms, put)[0]
    items = sorted(registry.all(INCIDENT), key=lambda item: item.end_ms is None)
    count, size = len(items), sum(len(item.data) for item in items)
    for item in items:
        if count <= MAX_INCIDENTS and size <= MAX_BYTES:
            break
        changes += registry.write(index, now_ms, RemoveItem(Origin(), INCIDENT, item.key))[0]
        count, size = count - 1, size - len(item.data)
    return tuple(changes)


def list_stored_after(registry: Registry, log_index: int) -> list[Item]:
    """Return a page of the incidents that were written after a log index. It has all or none of those of one entry."""
    page: list[Item] = []
    size = 0
    for item in sorted(registry.all(INCIDENT), key=lambda item: item.log_index):
        if size > _PAGE_BYTES and item.log_index != page[-1].log_index:
            break
        if item.log_index > log_index:
            page.append(item)
            size += len(item.data)
    return page

"""A cluster as the text of orchestrator's `topology` commands, which scripts parse; pure."""

from collections.abc import Iterator
from typing import Final

from primacy.topology.v1 import topology_pb2 as pb

from services.gateway.orchestrator.values import (
    Inventory,
    channels_in_use,
    group_primary,
    is_detached,
    lag_s,
    problems,
)
from services.shared.topology.convert import instance_from_proto
from services.shared.topology.instance import Instance

_STATES: Final = {
    "not_recently_checked": "unchecked",
    "last_check_invalid": "invalid",
    "not_replicating": "nonreplicating",
    "replication_lag": "lag",
}


def tree(fleet: Inventory, *, with_tags: bool = False) -> str:
    """Return a line per instance, such as `+ db2:3306 [0s,ok,8.4.3,ro,ROW,>>,GTID]`."""
    rows = _rows(fleet)
    width = max((len(place) for place, _ in rows), default=0)
    lines = []
    for place, instance in rows:
        tags = ",".join(f"{tag.name}={tag.value}" if tag.value else tag.name for tag in instance.tags)
        line = f"{place:<{width}} [{','.join(filter(None, _facts(instance)))}]"
        lines.append(f"{line} [{tags}]" if with_tags else line)
    return "\n".join(lines)


def table(fleet: Inventory) -> str:
    """Return the same in seven aligned columns, separated by `|`; the lag is aligned to the right."""
    rows = [(place, *_facts(instance)) for place, instance in _rows(fleet)]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return "\n".join(
        "|".join(
            cell.rjust(widths[column]) if column == 1 else cell.ljust(widths[column]) for column, cell in enumerate(row)
        ).rstrip()
        for row in rows
    )


def _rows(fleet: Inventory) -> list[tuple[str, pb.Instance]]:
    """Return each instance once, after its source, with its indented name. Co-primaries have a branch each."""
    children: dict[str, list[pb.Instance]] = {}
    roots: list[pb.Instance] = []
    for instance in fleet.instances.values():
        parent = next((name for name in _parents(instance) if name in fleet.instances), None)
        (roots if parent is None or instance.co_primary else children.setdefault(parent, [])).append(instance)

    rows: dict[str, tuple[str, pb.Instance]] = {}
    # The members of a ring have no root above them.
    for root in (*roots, *fleet.instances.values()):
        waiting = [(root, 1 if root.co_primary else 0)]
        while waiting:
            instance, depth = waiting.pop()
            if instance.endpoint not in rows:
                rows[instance.endpoint] = _place(instance, depth), instance
                waiting += [(child, depth + 1) for child in reversed(children.get(instance.endpoint, ()))]
    return list(rows.values())


def _parents(instance: pb.Instance) -> Iterator[str]:
    if instance.group.role == pb.GROUP_MEMBER_ROLE_SECONDARY:
        yield group_primary(instance.group)
    yield from (channel.source for channel in channels_in_use(instance))


def _place(instance: pb.Instance, depth: int) -> str:
    name = f"{instance.endpoint} ({instance.alias})" if instance.alias else instance.endpoint
    if instance.group.role == pb.GROUP_MEMBER_ROLE_SECONDARY:
        mark = "‡"
    else:
        mark = "+" if _state(instance_from_proto(instance)) in {"ok", "lag"} else "-"
    return f"{'  ' * (depth - 1)}{mark} {name}" if depth else name


def _facts(message: pb.Instance) -> tuple[str, ...]:
    """Return lag, state, version, whether it is writable, the format of its binary log, and further marks."""
    instance = instance_from_proto(message)
    has_gtid = instance.gtid_mode == "ON" or any(channel.gtid_positioning for channel in instance.channels)
    marks = {
        ">>": instance.logs_what_it_replicates,
        "GTID:errant" if instance.errant_gtid_set else "GTID": has_gtid,
        "semi:master": instance.semi_sync.source_status,
        "semi:replica": instance.semi_sync.replica_status,
        "downtimed": instance.downtime,
    }
    return (
        "detached" if is_detached(message) else _lag(instance),
        _state(instance),
        instance.version,
        "ro" if instance.read_only else "rw",
        instance.binlog_format if instance.has_binary_log else "nobinlog",
        ",".join(mark for mark, applies in marks.items() if applies),
    )


def _state(instance: Instance) -> str:
    return next((_STATES[problem] for problem in problems(instance) if problem in _STATES), "ok")


def _lag(instance: Instance) -> str:
    if not instance.responds:
        return "unknown"
    lag = lag_s(instance) if instance.channels_in_use else 0
    return "null" if lag is None or _state(instance) == "nonreplicating" else f"{lag}s"

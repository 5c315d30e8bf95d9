"""One history that writes every table of the state machine but two, with the longest values there may be."""

from typing import Final

from services.consensus.core.state.commands import (
    AcknowledgeRecoveries,
    AddAuditRecords,
    AuditRecord,
    Command,
    GrantLease,
    NoteStop,
    Origin,
    RaiseGroupVersion,
    RecordSteps,
    RegisterRecovery,
    StepWrite,
)
from tests.support import registry_commands as registry

DB1: Final = "db1.example:3306"
LONG: Final = "ü" * 255


def origin(number: int) -> Origin:
    """Return an origin of its own request, with the longest reason there may be."""
    return Origin(f"00000000-0000-4000-8000-{number:012}", LONG, "ß" * 1_000)


HISTORY: Final[tuple[Command, ...]] = (
    registry.begin_downtime(origin(1), f"instance:{LONG}:3306", None, None, 500),
    registry.set_promotion_rule(origin(3), DB1, "must_not", None),
    registry.set_tag(origin(4), DB1, "rack", LONG),
    registry.set_pool(origin(5), "readers", tuple(f"{LONG}:{port}" for port in range(1, 1_001)), 500),
    registry.set_cluster_name(origin(6), "c1", "Köln", "köln"),
    registry.set_cluster_name(origin(7), "c2", "köln", ""),
    registry.set_policy(origin(8), "fleet", "act", "bounded", 2**63 - 1, 1, 3, "wait", 500, None),
    registry.set_policy(origin(9), "cluster:c1", "observe", "", None, None, None, "", None, 500),
    registry.set_setting(origin(10), "recoveries", "off"),
    registry.set_setting(origin(11), "name", "x"),
    registry.set_setting(origin(12), "name", "y"),
    registry.set_setting(origin(13), "name", "z"),
    RaiseGroupVersion(2),
    GrantLease("recovery", 1, "s1"),
    RegisterRecovery("r1", 15, "c1", DB1, b"\x00", 0),
    RecordSteps("r1", 15, (StepWrite(1, 1, 500, b"\xff", DB1),), b""),
    registry.delete_tag(origin(14), DB1, "rack"),
    NoteStop("r1", 15, 1, "ß" * 1_000, False, 500),
    AcknowledgeRecoveries(LONG, "ß" * 1_000),
    AddAuditRecords((AuditRecord("000000000001", 1, b"\xff" * 8_000),), 10**13),
)
"""Begins at index 2, in a group with member 1, on a machine that speaks version 2; no command is refused."""
UNTOUCHED: Final = frozenset({"state_cluster", "state_primary", "state_restore"})
"""Tables that are empty at its end."""

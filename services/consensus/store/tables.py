"""Tables of a member's database. A change needs a migration for existing stores."""

from collections.abc import Sequence
from typing import Any, Final

import sqlalchemy as sa

from services.consensus.core.state.rows import SHAPES

metadata: Final = sa.MetaData()

TEXT_CHARACTERS: Final = 300
"""Maximum length of a name or sentence in a column."""
_MEDIUM: Final = 16 * 1024 * 1024 - 1


def _text(length: int) -> sa.types.TypeEngine[Any]:
    """Return a type for text that is compared byte by byte."""
    return sa.String(length).with_variant(sa.String(length, collation="utf8mb4_bin"), "mysql", "mariadb")


_TEXT: Final = _text(TEXT_CHARACTERS)
_UUID: Final = _text(64)
_REASON: Final = _text(1_000)
_LONG: Final = sa.Text(_MEDIUM).with_variant(sa.Text(_MEDIUM, collation="utf8mb4_bin"), "mysql", "mariadb")
_TYPES: Final[dict[str, sa.types.TypeEngine[Any]]] = {
    **dict.fromkeys(("id", "is_open", "live", "outcome_known", "phase", "port", "refused", "successful"), sa.Integer()),
    **dict.fromkeys(("audit_id", "cluster_id", "group_id", "incarnation", "kind", "recovery_id"), _UUID),
    **dict.fromkeys(("request_id", "server_uuid", "session_id", "state"), _UUID),
    **dict.fromkeys(("action", "alias", "failed_instance", "group_name", "host", "instance", "name"), _TEXT),
    **dict.fromkeys(("owner", "quarantine", "successor"), _TEXT),
    **dict.fromkeys(("reason", "statement"), _REASON),
    **dict.fromkeys(("configuration", "detail", "former", "result"), _LONG),
    **dict.fromkeys(("fingerprint", "state_digest"), sa.LargeBinary(16)),
    "data": sa.LargeBinary(_MEDIUM),
    # An instance and the name of a tag; with `kind` it fits into the 3072 bytes that an InnoDB key can have.
    "item_key": _text(600),
}
"""Types of columns by name, the same in all tables; all others are 64-bit numbers."""
_NULLABLE: Final = frozenset(("close_ms", "configuration", "end_ms", "hold_ms"))


def _table(name: str, key: Sequence[str], values: Sequence[str]) -> sa.Table:
    keys = (sa.Column(column, _type(column), primary_key=True, autoincrement=False) for column in key)
    rest = (sa.Column(column, _type(column), nullable=column in _NULLABLE) for column in values)
    return sa.Table(name, metadata, *keys, *rest, mysql_engine="InnoDB")


def _type(column: str) -> sa.types.TypeEngine[Any]:
    return _TYPES.get(column) or sa.BigInteger()


raft_member: Final = _table(
    "raft_member",
    ("id",),
    (
        "group_id",
        "member_id",
        "incarnation",
        "create_ms",
        "probe_count",
        "group_name",
        "quarantine",
        "crc32c",
    ),
)
raft_vote: Final = _table("raft_vote", ("id",), ("current_term", "voted_for", "promise_max_ms", "crc32c"))
raft_log: Final = _table("raft_log", ("log_index",), ("term", "kind", "stamp_ms", "crc32c", "data"))
MARK_COLUMNS: Final = (
    "applied_index",
    "applied_term",
    "machine_time_ms",
    "state_digest",
    "log_index",
    "log_term",
    "configuration_index",
    "crc32c",
    "configuration",
)
raft_mark: Final = _table("raft_mark", ("id",), MARK_COLUMNS)
raft_audit: Final = _table("raft_audit", ("number",), ("time_ms", "action", "detail"))
STATE_TABLES: Final = {name: _table(name, shape.key, shape.values) for name, shape in SHAPES.items()}
"""Tables that the state machine writes, in the order of their creation."""

"""Shortfalls: what keeps a server from serving applications as its primary does. Discovery finds them."""

import enum
from dataclasses import dataclass
from typing import Final

from services.shared.topology.key import InstanceKey


class Lack(enum.Enum):
    """The kinds of mismatches; described in `topology.proto`."""

    UNKNOWN = "unknown"
    STANDSTILL = "standstill"
    MISSED_TRANSACTIONS = "missed-transactions"
    ACCOUNT = "account"
    PASSWORD = "password"  # noqa: S105
    GRANTS = "grants"
    PLUGIN = "plugin"
    REPLICATION_ACCOUNT = "replication-account"
    SETTING = "setting"
    CERTIFICATE_EXPIRED = "certificate-expired"
    CERTIFICATE_EXPIRES = "certificate-expires"
    OBJECT = "object"
    DEFINITION = "definition"
    DEFINER = "definer"
    NOTE = "note"
    NOT_CHECKED = "not-checked"
    EARLIER_CONFLICT = "earlier-conflict"
    """Only in instances that 0.1.0 has stored."""


OF_APPLIER: Final = (Lack.STANDSTILL, Lack.MISSED_TRANSACTIONS)
"""What the probes themselves find. All other kinds need a login of their own."""
OF_SCHEMA: Final = (Lack.OBJECT, Lack.DEFINITION)
"""The differences between two schemas that applications would notice."""


@dataclass(frozen=True, slots=True)
class Shortfall:
    """One result of a comparison.

    Attributes:
        text: A clause for people, in which "it" is the server.
        subject: The account as `user@host`, the variable, the object, or the former server ID under which
            transactions were missed; empty for other kinds.
    """

    lack: Lack
    text: str
    subject: str = ""


@dataclass(frozen=True, slots=True)
class SchemaComparison:
    """How the schema of a replica differs from that of its primary; fields as in `topology.proto`."""

    replica: InstanceKey
    differences: tuple[Shortfall, ...] = ()
    not_compared: tuple[str, ...] = ()


def check_stretch(server_count: int) -> float:
    """Return the factor, 1 to 5, by which a large fleet repeats the checks that need a login of their own less often.

    Once a minute, the checks of 1,000 servers took a quarter of the processor time of a node.
    """
    return min(max(server_count / 200, 1), 5)

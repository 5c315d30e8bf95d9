"""Shortfalls: what keeps a server from serving applications as its primary does. Discovery finds them."""

from __future__ import annotations

import enum
from dataclasses import dataclass


class Lack(enum.Enum):
    """The kinds of shortfalls; described in `topology.proto`."""

    UNKNOWN = "unknown"
    STANDSTILL = "standstill"
    ACCOUNT = "account"
    PASSWORD = "password"  # noqa: S105
    GRANTS = "grants"
    PLUGIN = "plugin"
    REPLICATION_ACCOUNT = "replication-account"
    SETTING = "setting"
    CERTIFICATE_EXPIRED = "certificate-expired"
    CERTIFICATE_EXPIRES = "certificate-expires"
    NOT_CHECKED = "not-checked"
    EARLIER_CONFLICT = "earlier-conflict"
    """Only in instances that 0.1.0 has stored."""


@dataclass(frozen=True, slots=True)
class Shortfall:
    """One result of a comparison.

    Attributes:
        text: A clause for people, in which "it" is the server.
        subject: The account as `user@host`, or the variable; empty for other kinds.
    """

    lack: Lack
    text: str
    subject: str = ""


def check_stretch(server_count: int) -> float:
    """Return the factor, 1 to 5, by which a large fleet repeats the checks that need a login of their own less often.

    Once a minute, the checks of 1,000 servers took a quarter of the processor time of a node.
    """
    return min(max(server_count / 200, 1), 5)

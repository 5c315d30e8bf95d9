"""The role of a server in the replicated record of its cluster. Recovery decides about roles; all others read them."""

from __future__ import annotations

import enum
from typing import Final


class Role(enum.Enum):
    """What a server is in its cluster; described in `topology.proto`."""

    PRIMARY = "primary"
    REPLICA = "replica"
    CLAIMED = "claimed"
    RIVAL = "rival"
    DEPOSED = "deposed"
    FENCED = "fenced"
    DIVERGED = "diverged"
    COPYING = "copying"
    LEFT = "left"


REPLACED: Final = (Role.DEPOSED, Role.FENCED, Role.DIVERGED, Role.COPYING)
"""Roles in which a server must not take writes, and must not be a source."""

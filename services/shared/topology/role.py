"""The role of a server in the replicated record of its cluster. Recovery decides about roles; all others read them."""

import enum
from typing import Final


class Role(enum.Enum):
    """What a server is in its cluster; described in `topology.proto`, whose numbers consensus stores."""

    PRIMARY = 1
    REPLICA = 2
    CLAIMED = 3
    DEPOSED = 4
    FENCED = 5
    DIVERGED = 6
    COPYING = 7
    LEFT = 8
    RIVAL = 9

    def __str__(self) -> str:
        return self.name.lower()


REPLACED: Final = (Role.DEPOSED, Role.FENCED, Role.DIVERGED, Role.COPYING)
"""Roles in which a server must not take writes, and must not be a source."""
CONTENDERS: Final = (Role.CLAIMED, Role.RIVAL)
"""Roles in which a server competes with the primary: it is being promoted, or is the other side of a split brain."""
UNUSABLE: Final = (Role.DIVERGED, Role.COPYING)
"""Roles in which a server needs a rebuild."""

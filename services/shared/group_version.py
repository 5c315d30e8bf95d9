"""The group version: the stored formats and features that every node supports. Pure.

During an upgrade, a node of the previous release may become leader at any time. Anything that it would misread is
written only after the group has raised its version, because the group refuses such nodes from then on.
"""

from enum import IntEnum
from typing import Final

from services.shared.runtime.errors import UpgradeUnfinished


class GroupVersion(IntEnum):
    """A group version, named after the release that introduced it."""

    V0_1 = 1
    V0_2 = 2
    V0_3 = 3
    V0_4 = 4
    V0_5 = 5

    def require(self, active: int, feature: str) -> None:
        """Raise `UpgradeUnfinished` if the active version is older; `feature` is the subject of its message."""
        if active < self:
            raise UpgradeUnfinished(feature, required=int(self), active=int(active))


FIRST_GROUP_VERSION: Final[int] = min(GroupVersion).value
"""The version of a log until an entry raises it. Stores, logs and backups of all versions from this one on are read."""
MIN_GROUP_VERSION: Final[int] = GroupVersion.V0_4.value
"""Every group uses at least this version, whatever its log says. Nodes that do not support it are refused."""
MAX_GROUP_VERSION: Final[int] = max(GroupVersion).value

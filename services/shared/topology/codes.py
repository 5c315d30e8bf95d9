"""The spelling of problem codes in primacy's output. Records, hooks and orchestrator's API have orchestrator's."""

from __future__ import annotations

import re
from typing import Final

_TERMS: Final = (
    ("NoWriteableMasterStructureWarning", "ReadOnlyPrimary"),
    ("IntermediateMaster", "Intermediate"),
    ("ReplicationGroup", "Group"),
    ("Master", "Primary"),
)


def code_for(orchestrator_code: str) -> str:
    """Return the code of the catalogue for one of orchestrator: `dead-primary` for `DeadMaster`."""
    for theirs, ours in _TERMS:
        orchestrator_code = orchestrator_code.replace(theirs, ours)
    return re.sub(r"(?<=[a-z])(?=[A-Z])", "-", orchestrator_code).lower()

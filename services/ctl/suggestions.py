"""The commands that a user may have meant by an unknown word. Pure."""

from __future__ import annotations

import re
from collections.abc import Mapping
from difflib import get_close_matches
from typing import Final

Words = tuple[str, ...]

_MAX_SUGGESTIONS: Final = 3
_CLOSE: Final = 0.8
"""A misspelt name is at least this similar; `recover` and `remove` are not."""
_SYNONYMS: Final[Mapping[str, str]] = {
    "pause": "maintenance begin-maintenance",
    "drain": "maintenance begin-maintenance cordon",
    "server downtime": "maintenance begin-downtime end-downtime silence",
    "resume": "end-maintenance unpause",
    "undrain": "end-maintenance uncordon",
    "switchover": "promote demote reparent takeover failback graceful-master-takeover graceful-master-takeover-auto",
    "failover": "promote reparent takeover force-master-failover force-master-takeover",
    "server rebuild": "reinit reinitialize reseed resync clone",
    "roll": "upgrade patch rolling-restart rolling-upgrade",
    "verify": "checksum compare diff",
    "preflight": "doctor validate",
    "acknowledge": "ack cooldown ack-cluster-recoveries",
    "policy": "edit-config show-config durability",
    "retire": "decommission",
    "server rule": "register-candidate nofailover",
    "topology": "clusters instances which-cluster-master",
}
"""Command -> what Patroni, orchestrator, Vitess, kubectl or a DBA call it."""


def similar_commands(word: str, helps: Mapping[Words, str], below: Words = ()) -> list[Words]:
    """Return the commands for a synonym, else with that or a similar name, else the one whose help has the word most.

    Args:
        helps: The help of every command and group, by its words.
        below: The group in which the word was typed. Its commands are preferred, then those with fewer words.
    """
    meant = [tuple(command.split()) for command, synonyms in _SYNONYMS.items() if word in synonyms.split()]
    if meant and below in ((), ("server",), ("cluster",)):  # The synonyms are about databases, not about nodes.
        return meant
    names = {path: {path[-1], *path[-1].split("-"), "-".join(path[-2:])} for path in helps}
    close = set(get_close_matches(word, sorted({path[-1] for path in helps}), cutoff=_CLOSE))
    for wanted in ({word}, close):
        ranks = {path: (path[: len(below)] != below, len(path)) for path in helps if names[path] & wanted}
        if ranks:
            return [path for path, rank in ranks.items() if rank == min(ranks.values())][:_MAX_SUGGESTIONS]
    pattern = re.compile(rf"\b{re.escape(word)}\b", re.IGNORECASE)
    counts = {path: len(pattern.findall(text)) for path, text in helps.items() if path[:-1] == below}
    best = max(counts, key=counts.__getitem__)
    return [best] if counts[best] else []

"""The commands that a user may have meant by an unknown word. Pure.

A suggestion may be run without a thought, so a guess never leads to a change: `logs` must not suggest
`server purge-logs`, nor `stop` the stop of a replica.
"""

import re
from collections.abc import Mapping
from difflib import SequenceMatcher, get_close_matches
from typing import Final

type Words = tuple[str, ...]

_MAX_SUGGESTIONS: Final = 3
_CLOSE: Final = 0.8
"""A misspelt name is at least this similar; `recover` and `remove` are not."""
_VERY_CLOSE: Final = 0.85
"""`state` and `start` are not this similar."""
_READERS: Final = frozenset({
    "status", "topology", "history", "explain", "preflight", "console", "export", "list", "show", "report", "primaries",
    "analyze", "watch", "health", "check", "inspect", "haproxy", "haproxy-script", "proxysql",
})  # fmt: skip
"""The last words of the commands that change nothing. Any other command counts as a change."""
_SYNONYMS: Final[Mapping[str, str]] = {
    "pause": "maintenance begin-maintenance",
    "drain": "maintenance begin-maintenance cordon",
    "server downtime": "maintenance begin-downtime end-downtime silence",
    "resume": "end-maintenance unpause",
    "undrain": "end-maintenance uncordon",
    "switchover": "promote demote reparent takeover failback graceful-master-takeover graceful-master-takeover-auto",
    "failover": "promote reparent takeover recover force-master-failover force-master-takeover",
    "server rebuild": "reinit reinitialize reseed resync clone",
    "roll": "upgrade patch rolling-restart rolling-upgrade",
    "verify": "checksum compare diff",
    "preflight": "doctor validate",
    "acknowledge": "ack cooldown ack-cluster-recoveries",
    "policy": "edit-config show-config durability",
    "retire": "decommission",
    "server rule": "register-candidate nofailover",
    "status": "top ps info",
    "history": "log logs events",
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
    groups = {path[:-1] for path in helps}
    paths = [path for path in helps if path in groups or path[-1] in _READERS or _is_asked_for(path, word, below)]
    names = {path: {path[-1], *path[-1].split("-"), "-".join(path[-2:])} for path in paths}
    close = set(get_close_matches(word, sorted({path[-1] for path in paths}), cutoff=_CLOSE))
    for wanted in ({word}, close):
        ranks = {path: (path[: len(below)] != below, len(path)) for path in paths if names[path] & wanted}
        if ranks:
            return [path for path, rank in ranks.items() if rank == min(ranks.values())][:_MAX_SUGGESTIONS]
    pattern = re.compile(rf"\b{re.escape(word)}\b", re.IGNORECASE)
    counts = {path: len(pattern.findall(helps[path])) for path in paths if path[:-1] == below}
    best = max(counts, key=counts.__getitem__, default=None)
    return [best] if best and counts[best] else []


def _is_asked_for(path: Words, word: str, below: Words) -> bool:
    """Return whether a user has typed the verb of a command, perhaps misspelt or without `server` or `cluster`."""
    group, name = path[:-1], path[-1]
    is_about_databases = {group, below} <= {(), ("server",), ("cluster",)}
    if group != below and not is_about_databases:
        return False
    is_similar = sorted(word) == sorted(name) or SequenceMatcher(None, word, name).ratio() >= _VERY_CLOSE
    return word in (name, name.partition("-")[0], "-".join(path[-2:])) or (len(word) > 4 and is_similar)

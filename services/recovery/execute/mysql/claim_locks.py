"""The named locks by which a group claims a server. Unlike connection attributes, all servers show them.

One session holds two locks: `primacy.group`, and one that is named after the store of its node. By the second one, a
new leader recognizes the session that the former leader has left behind. Group ids would not do: they are derived from
the names of the members, so all groups of `primacy up` have the same one.
"""

from collections.abc import Callable, Collection, Sequence
from typing import Final

from services.shared.mysql.dialect import literal
from services.shared.mysql.results import Row

HOLDER: Final = "IS_USED_LOCK('primacy.group')"
RELEASE: Final = "DO RELEASE_LOCK('primacy.group')"
_ADMINISTRATORS: Final = (
    "SELECT User AS name FROM mysql.user WHERE Reload_priv = 'Y' UNION SELECT SUBSTRING_INDEX(USER(), '@', 1)"
)


def _node_lock(store_id: str) -> str:
    return literal(f"primacy.node.{store_id}")


def build_claim(store_id: str) -> str:
    """Return the statement that claims a server for a node, if that is possible at once."""
    return f"SELECT IF(GET_LOCK({_node_lock(store_id)}, 0), GET_LOCK('primacy.group', 0), 0) AS got"


def build_foreign_holder(store_ids: Collection[str]) -> str:
    """Return an expression for the session that holds the claim; NULL if it belongs to one of these nodes."""
    own = ", ".join(f"IFNULL(IS_USED_LOCK({_node_lock(store_id)}), 0)" for store_id in sorted(store_ids))
    return f"IF({HOLDER} IN ({own}), NULL, {HOLDER})" if own else HOLDER


def identify_group(query: Callable[..., list[Sequence[Row]]], holder: int | None) -> str:
    """Return `user@host` of the session that holds the claim; "" if it has ended, or cannot be that of a group.

    Any account can take a named lock. An application that does so must not be able to switch failovers off.
    """
    if holder is None:
        return ""
    sessions, administrators, (again,) = query("SHOW PROCESSLIST", _ADMINISTRATORS, f"SELECT {HOLDER} AS holder")
    names = {row["name"] for row in administrators}
    for session in sessions if again["holder"] == holder else ():
        if session["Id"] == holder and session["User"] in names:
            host, _, port = str(session["Host"]).rpartition(":")
            return f"{session['User']}@{host or port}"
    return ""

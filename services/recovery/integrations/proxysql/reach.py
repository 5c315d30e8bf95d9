"""Whether ProxySQL reaches a server. Pure; times are monotonic.

ProxySQL cannot be asked to try a connection, so the evidence is its monitor's pings and the attempts of applications.
`SHUNNED` alone proves nothing: each `LOAD` clears it, and without traffic it outlasts its cause.
"""

import math
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from services.recovery.integrations.proxysql.rows import Pool, Row
from services.shared.topology.key import InstanceKey

_RETRIED_S: Final = 15.0
"""By default, ProxySQL pings a server, and tries a shunned one again, within 10 s."""
_NO_CONNECTION: Final = ("Can't connect", "Unknown server host", "Host '")
_UNREACHED: Final = (*_NO_CONNECTION, "timeout", "Lost connection")
"""The log of pings has no error numbers. Other errors, such as a denied login, may concern only the monitor."""


class Reach:
    """The evidence of one ProxySQL."""

    def __init__(self) -> None:
        self._pools: Mapping[Row, Pool] = {}
        self._shunned_s: dict[InstanceKey, float] = {}
        self._pings: Mapping[InstanceKey, Sequence[str]] = {}
        self._returned_s: dict[InstanceKey, float] = {}

    def note_pools(self, pools: Mapping[Row, Pool], now_s: float) -> None:
        for row, pool in pools.items():
            before = self._pools.get(row, pool)
            if pool.status == "SHUNNED" and pool.error_count > before.error_count:
                self._shunned_s[row.address] = now_s
            elif pool.connect_count > before.connect_count:
                self._shunned_s.pop(row.address, None)
        self._pools = pools

    def note_pings(self, pings: Iterable[tuple[InstanceKey, str]]) -> None:
        """Take the address and the error of each recent ping, oldest first."""
        self._pings = errors = defaultdict[InstanceKey, list[str]](list)
        for address, error in pings:
            errors[address].append(error if error.startswith(_UNREACHED) else "")

    def note_member(self, member: InstanceKey, now_s: float, *, responds: bool) -> None:
        if not responds:
            self._returned_s[member] = math.inf
        elif member in self._returned_s:
            self._returned_s[member] = min(self._returned_s[member], now_s)

    def error(self, member: InstanceKey, row: Row, now_s: float) -> str:
        """Return why ProxySQL does not reach a member that runs; empty if nothing shows that."""
        since_s = self._returned_s.get(member, -math.inf) + _RETRIED_S
        if now_s < since_s:  # The evidence may be from the time in which it was down.
            return ""
        *_, previous, last = "", "", *self._pings.get(row.address, ())
        if last and (
            previous or last.startswith(_NO_CONNECTION)
        ):  # One ping fails after a drain, which kills sessions.
            return last
        has_failed = self._shunned_s.get(row.address, -math.inf) > max(since_s, now_s - _RETRIED_S)
        is_shunned = row in self._pools and self._pools[row].status == "SHUNNED"
        if has_failed or (is_shunned and row.address not in self._pings):
            return "it is SHUNNED after failed connections"
        return ""

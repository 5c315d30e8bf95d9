"""The packet filter in front of a server's port, for a supervisor that restarts a replaced primary writable.

The rules contain the time at which they end, so a block ends by itself if the agent dies or loses the leader:

    table inet primacy_3306 { chain gate { type filter hook input priority -10
        ip saddr != NODE … tcp dport 3306 tcp flags & (syn | ack) == syn meta time < END reject with tcp reset } }

During a drain, a second chain drops new connections to the virtual IPs. TCP repeats them after a second, and then
reaches the new primary.
"""

from __future__ import annotations

import socket
import struct
import time
from collections.abc import Collection
from ipaddress import IPv4Address, IPv6Address
from typing import Any, Final

from pyroute2.netlink.nfnetlink import nftsocket as nft
from pyroute2.nftables.expressions import genex, verdict

from services.agent import netlink
from services.shared.runtime.clock import boottime_ns

BLOCKED_NS: Final = 10 * 10**9
"""How long a port stays blocked without a renewal: longer than an election."""

_NETFILTER, _NFTABLES, _BATCH_BEGIN, _BATCH_END = 12, 10, 16, 17  # linux/netfilter/nfnetlink.h
_INET, _INPUT, _PRIORITY = 1, 1, -10
_FAMILIES: Final = {4: (2, 12), 6: (10, 8)}
"""By IP version: its number in netfilter, and the offset of the source address in its header."""
_NETWORK_HEADER, _TRANSPORT_HEADER = 1, 2
_DROP: Final = 0
_SYN, _ACK = 0x02, 0x10
_TCP_RESET, _TO_NETWORK_ORDER, _REGISTER = 1, 1, 1


class Firewall:
    """The rules for one port. Methods raise `OSError` without nftables or `CAP_NET_ADMIN`."""

    def __init__(self, port: int) -> None:
        self._port = port
        self._table = f"primacy_{port}"
        self._kernel: socket.socket | None = None
        self._end_ns = 0
        self._start_ns = boottime_ns()

    @property
    def is_blocked(self) -> bool:
        return boottime_ns() < self._end_ns

    @property
    def may_be_blocked(self) -> bool:
        """Whether the port is blocked, or an earlier run of the agent may have blocked it."""
        return self.is_blocked or boottime_ns() < self._start_ns + BLOCKED_NS

    def check(self) -> None:
        """Raise the error that `block` would raise, and change nothing."""
        self._replace_rules(self._rule(4, (), 0), commit=False)

    def block(self, admitted: Collection[IPv4Address | IPv6Address]) -> None:
        """Refuse new connections, except those from some addresses. This also restores rules that were flushed."""
        end_ns = boottime_ns() + BLOCKED_NS
        self._replace_rules(*(self._rule(version, admitted, time.time_ns() + BLOCKED_NS) for version in _FAMILIES))
        self._end_ns = end_ns

    def unblock(self) -> None:
        self._replace_rules()
        self._end_ns, self._start_ns = 0, -BLOCKED_NS

    def defer(self, destinations: Collection[IPv4Address | IPv6Address], duration_ns: int) -> None:
        """Drop new connections to some addresses of this host for a time; 0 ends that."""
        end_time_ns, rules = time.time_ns() + min(duration_ns, BLOCKED_NS), []
        for address in destinations if duration_ns else ():
            length = len(address.packed)  # The destination follows the source in both headers.
            destination = _load(_NETWORK_HEADER, _FAMILIES[address.version][1] + length, length)
            match = self._new_connection(address.version, end_time_ns)
            rules.append([*match, destination, _compare(address.packed), *verdict(_DROP)])
        self._replace_rules(*rules, name="drain")

    def _rule(self, version: int, admitted: Collection[IPv4Address | IPv6Address], end_time_ns: int) -> list[Any]:
        sources = [address.packed for address in admitted if address.version == version]
        return [
            *self._new_connection(version, end_time_ns),
            _load(_NETWORK_HEADER, _FAMILIES[version][1], 4 if version == 4 else 16),
            *(_compare(source, nft.Cmp.NFT_CMP_NEQ) for source in sources),
            genex("reject", {"type": _TCP_RESET}),
        ]

    def _new_connection(self, version: int, end_time_ns: int) -> list[Any]:
        """Return the expressions that match the first packet of a connection to the port, until a Unix time."""
        family = _FAMILIES[version][0]
        mask = genex("bitwise", _in_place(len=1, mask=_data(bytes([_SYN | _ACK])), xor=_data(b"\0")))
        return [
            *(_meta(nft.Meta.NFT_META_NFPROTO), _compare(bytes([family]))),
            *(_meta(nft.Meta.NFT_META_L4PROTO), _compare(bytes([socket.IPPROTO_TCP]))),
            *(_load(_TRANSPORT_HEADER, 2, 2), _compare(struct.pack("!H", self._port))),
            *(_load(_TRANSPORT_HEADER, 13, 1), mask, _compare(bytes([_SYN]))),
            _meta(nft.Meta.NFT_META_TIME_NS),
            genex("byteorder", _in_place(op=_TO_NETWORK_ORDER, len=8, size=8)),
            _compare(struct.pack("!Q", end_time_ns), nft.Cmp.NFT_CMP_LT),
        ]

    def _replace_rules(self, *rules: list[Any], name: str = "gate", commit: bool = True) -> None:
        """Replace the rules of the chain in one transaction; the kernel rolls back one without an end."""
        hook = {"attrs": [("NFTA_HOOK_HOOKNUM", _INPUT), ("NFTA_HOOK_PRIORITY", _PRIORITY)]}
        chain = {"table": self._table, "chain": name}
        changes = (
            _change(nft.NFT_MSG_NEWTABLE, nft.nft_table_msg, name=self._table),
            _change(nft.NFT_MSG_NEWCHAIN, nft.nft_chain_msg, table=self._table, name=name, hook=hook, type="filter"),
            _change(nft.NFT_MSG_DELRULE, nft.nft_rule_msg, **chain),
            *(_change(nft.NFT_MSG_NEWRULE, nft.nft_rule_msg, **chain, expressions=rule) for rule in rules),
        )
        begin, end = (netlink.message(kind, 0, struct.pack("!xxH", _NFTABLES)) for kind in (_BATCH_BEGIN, _BATCH_END))
        # It stays open: closing it waits until the kernel has freed the old rules.
        self._kernel = self._kernel or netlink.connect(_NETFILTER)
        netlink.exchange(self._kernel, b"".join((begin, *changes, end if commit else b"")))


def _change(kind: int, message_type: Any, **attributes: object) -> bytes:
    message = message_type()
    message["nfgen_family"] = _INET
    message["attrs"] = [(message_type.name2nla(name), value) for name, value in attributes.items()]
    message.encode()
    flags = 0 if kind == nft.NFT_MSG_DELRULE else netlink.CREATE | netlink.APPEND
    return netlink.message(_NFTABLES << 8 | kind, flags, bytes(message.data[netlink.HEADER.size :]))


def _meta(key: int) -> Any:
    return genex("meta", {"dreg": _REGISTER, "key": key})


def _load(header: int, offset: int, length: int) -> Any:
    return genex("payload", {"dreg": _REGISTER, "base": header, "offset": offset, "len": length})


def _compare(value: bytes, operator: int = nft.Cmp.NFT_CMP_EQ) -> Any:
    return genex("cmp", {"sreg": _REGISTER, "op": operator, "data": _data(value)})


def _in_place(**attributes: object) -> dict[str, object]:
    return {"sreg": _REGISTER, "dreg": _REGISTER, **attributes}


def _data(value: bytes) -> dict[str, object]:
    return {"attrs": [("NFTA_DATA_VALUE", value)]}

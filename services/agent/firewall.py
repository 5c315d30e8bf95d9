"""The packet filter in front of a server's port, for a supervisor that restarts a replaced primary writable.

The rules contain the time at which they end, so a block ends by itself if the agent dies or loses the leader:

    table inet primacy_3306 { chain gate { type filter hook input priority -10
        ip saddr != NODE … tcp dport 3306 tcp flags & (syn | ack) == syn meta time < END reject with tcp reset } }

During a drain, a second chain drops new connections to the virtual IPs. TCP repeats them after a second, and then
reaches the new primary.

A hold drops the server's replies, which TCP repeats too. Resets pass, so that clients notice a disconnection:

    chain hold { type filter hook postrouting priority -10
        oif != lo ip daddr PEER accept; …; oif lo ip daddr ADDRESS tcp dport PORT_OF_A_LOCAL_PEER accept; …
        tcp sport 3306 tcp flags & rst == 0 meta time < END drop }
"""

import functools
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
_INET, _INPUT, _POSTROUTING, _PRIORITY = 1, 1, 4, -10
_FAMILIES: Final = {4: (2, 12), 6: (10, 8)}
"""By IP version: its number in netfilter, and the offset of the source address in its header."""
_NETWORK_HEADER, _TRANSPORT_HEADER = 1, 2
_DROP, _ACCEPT = 0, 1
_SYN, _RST, _ACK = 0x02, 0x04, 0x10
_SOURCE_PORT, _DESTINATION_PORT = 0, 2
_LOOPBACK: Final = struct.pack("=I", 1)
_TCP_RESET, _TO_NETWORK_ORDER, _REGISTER = 1, 1, 1

type Address = IPv4Address | IPv6Address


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

    def block(self, admitted: Collection[Address]) -> None:
        """Refuse new connections, except those from some addresses. This also restores rules that were flushed."""
        end_ns = boottime_ns() + BLOCKED_NS
        self._replace_rules(*(self._rule(version, admitted, time.time_ns() + BLOCKED_NS) for version in _FAMILIES))
        self._end_ns = end_ns

    def unblock(self) -> None:
        self._replace_rules()
        self._end_ns, self._start_ns = 0, -BLOCKED_NS

    def defer(self, destinations: Collection[Address], duration_ns: int) -> None:
        """Drop new connections to some addresses of this host for a time; 0 ends that."""
        end_time_ns, rules = time.time_ns() + min(duration_ns, BLOCKED_NS), []
        for address in destinations if duration_ns else ():
            rules.append([*_match_destination(address), *self._new_connection(end_time_ns), *verdict(_DROP)])
        self._replace_rules(*rules, name="drain")

    def hold(
        self, peers: Collection[Address], local_peers: Collection[tuple[Address, int]], duration_ns: int, chain: str
    ) -> None:
        """Drop the server's replies for a time, except those to some other hosts, and to some ports of this one."""
        exceptions = [_admit(self._table, chain, address, None) for address in peers]
        exceptions += [_admit(self._table, chain, address, port) for address, port in local_peers]
        replies = [*_match_port(_SOURCE_PORT, self._port), *_match_flags(_RST, 0)]
        drop = _add_rule(self._table, chain, [*replies, *_match_until(time.time_ns() + duration_ns), *verdict(_DROP)])
        self._replace_chain(chain, _POSTROUTING, [*exceptions, drop])

    def release(self) -> None:
        self._replace_chain("hold", _POSTROUTING, ())

    def _rule(self, version: int, admitted: Collection[Address], end_time_ns: int) -> list[Any]:
        sources = [address.packed for address in admitted if address.version == version]
        return [
            *_match_version(version),
            *self._new_connection(end_time_ns),
            _load(_NETWORK_HEADER, _FAMILIES[version][1], 4 if version == 4 else 16),
            *(_compare(source, nft.Cmp.NFT_CMP_NEQ) for source in sources),
            genex("reject", {"type": _TCP_RESET}),
        ]

    def _new_connection(self, end_time_ns: int) -> list[Any]:
        """Return the expressions that match the first packet of a connection to the port, until a Unix time."""
        first_packet = _match_flags(_SYN | _ACK, _SYN)
        return [*_match_port(_DESTINATION_PORT, self._port), *first_packet, *_match_until(end_time_ns)]

    def _replace_rules(self, *rules: list[Any], name: str = "gate", commit: bool = True) -> None:
        self._replace_chain(name, _INPUT, [_add_rule(self._table, name, rule) for rule in rules], commit=commit)

    def _replace_chain(self, name: str, hook_number: int, rules: Collection[bytes], *, commit: bool = True) -> None:
        """Replace the rules of a chain in one transaction; the kernel rolls back one without an end."""
        hook = {"attrs": [("NFTA_HOOK_HOOKNUM", hook_number), ("NFTA_HOOK_PRIORITY", _PRIORITY)]}
        changes = (
            _change(nft.NFT_MSG_NEWTABLE, nft.nft_table_msg, name=self._table),
            _change(nft.NFT_MSG_NEWCHAIN, nft.nft_chain_msg, table=self._table, name=name, hook=hook, type="filter"),
            _change(nft.NFT_MSG_DELRULE, nft.nft_rule_msg, table=self._table, chain=name),
            *rules,
        )
        begin, end = (netlink.message(kind, 0, struct.pack("!xxH", _NFTABLES)) for kind in (_BATCH_BEGIN, _BATCH_END))
        # It stays open: closing it waits until the kernel has freed the old rules.
        self._kernel = self._kernel or netlink.connect(_NETFILTER)
        netlink.exchange(self._kernel, b"".join((begin, *changes, end if commit else b"")))


@functools.lru_cache(maxsize=1024)  # A hold is renewed ten times a second, and encoding a rule takes a millisecond.
def _admit(table: str, chain: str, address: Address, local_port: int | None) -> bytes:
    """Return the rule that passes packets to another host, or to one port of this host."""
    interface = _compare(_LOOPBACK, nft.Cmp.NFT_CMP_NEQ if local_port is None else nft.Cmp.NFT_CMP_EQ)
    port = [] if local_port is None else _match_port(_DESTINATION_PORT, local_port)
    match = [_meta(nft.Meta.NFT_META_OIF), interface, *_match_destination(address), *port]
    return _add_rule(table, chain, [*match, *verdict(_ACCEPT)])


def _add_rule(table: str, chain: str, expressions: list[Any]) -> bytes:
    return _change(nft.NFT_MSG_NEWRULE, nft.nft_rule_msg, table=table, chain=chain, expressions=expressions)


def _match_version(version: int) -> list[Any]:
    return [_meta(nft.Meta.NFT_META_NFPROTO), _compare(bytes([_FAMILIES[version][0]]))]


def _match_destination(address: Address) -> list[Any]:
    length = len(address.packed)  # The destination follows the source in both headers.
    destination = _load(_NETWORK_HEADER, _FAMILIES[address.version][1] + length, length)
    return [*_match_version(address.version), destination, _compare(address.packed)]


def _match_port(offset: int, port: int) -> list[Any]:
    protocol = _meta(nft.Meta.NFT_META_L4PROTO), _compare(bytes([socket.IPPROTO_TCP]))
    return [*protocol, _load(_TRANSPORT_HEADER, offset, 2), _compare(struct.pack("!H", port))]


def _match_flags(mask: int, value: int) -> list[Any]:
    masked = genex("bitwise", _in_place(len=1, mask=_data(bytes([mask])), xor=_data(b"\0")))
    return [_load(_TRANSPORT_HEADER, 13, 1), masked, _compare(bytes([value]))]


def _match_until(end_time_ns: int) -> list[Any]:
    return [
        _meta(nft.Meta.NFT_META_TIME_NS),
        genex("byteorder", _in_place(op=_TO_NETWORK_ORDER, len=8, size=8)),
        _compare(struct.pack("!Q", end_time_ns), nft.Cmp.NFT_CMP_LT),
    ]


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

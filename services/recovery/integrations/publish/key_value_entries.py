"""The entries of a cluster in a key-value store, and the changes that correct them. Pure.

Stores are named in the settings by these addresses:

    consul://host:port         consul+tls://host:port
    etcd://host:port           etcd+tls://host:port
    zookeeper://host:port,host:port

The entries are orchestrator's, and three more that order the updates:

    <prefix>/<alias>             host:port
    <prefix>/<alias>/hostname    host
    <prefix>/<alias>/port        port
    <prefix>/<alias>/ipv4        address of the host; empty if it has none
    <prefix>/<alias>/ipv6        the same
    <prefix>/<alias>/epoch       epoch of the cluster: grows with each change of its primary
    <prefix>/<alias>/token       log index of the directory's entry: larger is newer, over all clusters
    <prefix>/<alias>/cluster_id  UUID of the cluster that has the alias

The token decides which entry is newer, whichever cluster has the alias now. If the store has a larger token than this
node, the store is more up to date, and nothing is written. Any other difference is corrected.

A withdrawn primary has empty values in orchestrator's entries. No key is ever deleted: consul-template waits for a
missing key, and keeps its last output meanwhile.
"""

import ipaddress
import re
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final, Self

from services.recovery.core.model.servers.record import ClusterRecord
from services.shared.topology.key import InstanceKey, is_endpoint, parse_endpoint
from services.shared.topology.snapshot import Cluster

_ADDRESS: Final = re.compile(r"(consul|consul\+tls|etcd|etcd\+tls|zookeeper)://([^/\s@?]+)/?")
_TLS: Final = "+tls"


@dataclass(frozen=True, slots=True)
class StoreAddress:
    """The address of a store.

    Attributes:
        product: `consul`, `etcd` or `zookeeper`.
        hosts: One `host:port`; for ZooKeeper one or more.
    """

    product: str
    hosts: tuple[str, ...]
    tls: bool = False

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse an address.

        Raises:
            ValueError: The address has none of the forms above.
        """
        match = _ADDRESS.fullmatch(text.strip())
        if match is None:
            # The text is not quoted: it may have a password or a token.
            raise ValueError("is not consul://, etcd:// or zookeeper:// with host:port, without a user or a path")
        product, hosts = match[1].removesuffix(_TLS), tuple(match[2].split(","))
        if len(hosts) > 1 and product != "zookeeper":
            raise ValueError(f"{text!r} names several hosts; only zookeeper:// allows more than one")
        for host in hosts:
            parse_endpoint(host)
        return cls(product, hosts, match[1].endswith(_TLS))

    def __str__(self) -> str:
        return f"{self.product}{_TLS if self.tls else ''}://{','.join(self.hosts)}"


ENDPOINT: Final = ""
"""Name of the value that is stored at the alias itself."""
TOKEN: Final = "token"  # noqa: S105  # The name of a key, not a secret.
IPV4: Final = "ipv4"
IPV6: Final = "ipv6"
_ROUTE: Final = (ENDPOINT, "hostname", "port", IPV4, IPV6)
"""Names of the values that lead clients to the primary."""


def key_of(prefix: str, name: str) -> str:
    """Return the key of a value, given the key of the alias."""
    return prefix if name == ENDPOINT else f"{prefix}/{name}"


_FORBIDDEN: Final = frozenset("/\\\0")


@dataclass(frozen=True, slots=True)
class Announcement:
    """The published data of a cluster's primary.

    Attributes:
        token: Log index of the directory's entry.
        addresses: IP addresses of the host, as this node resolves its name; None = not known now.
    """

    alias: str
    cluster_id: str
    endpoint: InstanceKey
    epoch: int
    token: int
    addresses: frozenset[str] | None = None

    def values(self) -> dict[str, str]:
        """Return the values by name, without IP addresses."""
        return {
            ENDPOINT: str(self.endpoint),
            "hostname": self.endpoint.host,
            "port": str(self.endpoint.port),
            "epoch": str(self.epoch),
            TOKEN: str(self.token),
            "cluster_id": self.cluster_id,
        }

    def addresses_of(self, name: str) -> list[str]:
        """Return the addresses for `ipv4` or `ipv6`, the preferred one first."""
        version = 4 if name == IPV4 else 6
        parsed = (ipaddress.ip_address(address) for address in self.addresses or ())
        return [str(address) for address in sorted(address for address in parsed if address.version == version)]


def announcements(
    primaries: Mapping[str, ClusterRecord], clusters: Mapping[str, Cluster]
) -> tuple[dict[str, Announcement], dict[str, str]]:
    """Return the expected entries by alias; and the reasons why clusters cannot be published, by cluster ID.

    A cluster is published under its alias, and also under its former ones, so that clients with an old alias are not
    sent to a former primary; unless another cluster uses that alias now. An alias that two clusters have belongs to the
    one that the directory lists with it: a hostile server can choose the alias of its cluster. If that is not clear, it
    is published for neither.

    Args:
        clusters: The clusters from discovery, by cluster ID: their aliases may be newer than those of the directory.
    """
    aliases = {key: _aliases(primary, clusters.get(key)) for key, primary in primaries.items()}
    held = Counter(present for present, *_ in aliases.values())
    listed = Counter(primary.alias for primary in primaries.values())
    owners = {primary.alias: key for key, primary in primaries.items() if listed[primary.alias] == 1}
    problems = {
        key: why
        for key, (present, *_) in aliases.items()
        if (why := _unfit(present) or (held[present] > 1 and owners.get(present) != key and _shared(present, held)))
    }
    by_alias: dict[str, Announcement] = {}
    for key, (_, *former) in aliases.items():
        for alias in former:
            if not _unfit(alias) and alias not in held:
                by_alias[alias] = _newest(by_alias.get(alias), _announcement(alias, primaries[key]))
    for key, (present, *_) in aliases.items():
        if key not in problems:
            by_alias[present] = _announcement(present, primaries[key])
    return by_alias, problems


def _aliases(primary: ClusterRecord, cluster: Cluster | None) -> tuple[str, ...]:
    """Return the current alias of a cluster, then its former ones and its subclusters, without duplicates.

    An alias that is the endpoint of a server changes with the primary, so clients cannot use it: the directory's is
    used.
    """
    if cluster is None or is_endpoint(cluster.alias):
        return tuple(dict.fromkeys((primary.alias, *primary.subclusters)))
    present = cluster.alias or primary.alias
    return tuple(dict.fromkeys((present, primary.alias, *cluster.former_aliases, *primary.subclusters)))


def _announcement(alias: str, primary: ClusterRecord) -> Announcement:
    return Announcement(alias, primary.cluster_id, primary.endpoint, primary.epoch, primary.log_index)


def _newest(one: Announcement | None, other: Announcement) -> Announcement:
    return other if one is None or one.token < other.token else one


def _shared(alias: str, held: Counter[str]) -> str:
    return f"{held[alias]} clusters have its alias {alias!r}"


def _unfit(alias: str) -> str:
    if not alias:
        return "it has no alias to publish it under"
    if alias in (".", "..") or any(character in _FORBIDDEN or not character.isprintable() for character in alias):
        return f"its alias {alias!r} cannot be part of a key"
    return ""


@dataclass(frozen=True, slots=True)
class StoredEntries:
    """The entries of one alias in a store.

    Attributes:
        values: Values by name; missing ones are omitted.
        version: The store's version of the token; 0 = there is none. A write requires that it has not changed.
    """

    values: Mapping[str, str] = field(default_factory=dict)
    version: int = 0

    @property
    def token(self) -> int:
        """The token of the entry; 0 if there is none, or if it is not valid."""
        text = self.values.get(TOKEN, "")
        return int(text) if text.isascii() and text.isdigit() else 0


@dataclass(frozen=True, slots=True)
class Write:
    """A change to execute completely or not at all. Every change writes the token.

    Attributes:
        version: Required version of the token.
        present: Names of all existing values.
    """

    put: Mapping[str, str]
    version: int
    present: frozenset[str] = frozenset()


@dataclass(frozen=True, slots=True)
class Newer:
    """The store has a newer primary than this node."""

    token: int
    epoch: str
    endpoint: str

    def __str__(self) -> str:
        return f"the store has {self.endpoint or 'no primary'}, epoch {self.epoch or '?'}, token {self.token}"


def reconcile(wanted: Announcement, seen: StoredEntries, *, is_routed: bool | None = True) -> Write | Newer | None:
    """Return the necessary changes, `Newer` if the store is more up to date, or None if it is correct.

    Args:
        is_routed: False withdraws the primary. None = not known: an earlier withdrawal of this primary remains.
    """
    if seen.token > wanted.token:
        return Newer(seen.token, seen.values.get("epoch", ""), seen.values.get(ENDPOINT, ""))
    values = wanted.values() | {name: _address(wanted, seen, name) for name in (IPV4, IPV6)}
    is_withdrawn = seen.values.get(ENDPOINT) == "" and seen.values.get("epoch") == values["epoch"]
    if is_routed is False or (is_routed is None and is_withdrawn):
        values |= dict.fromkeys(_ROUTE, "")
    put = {name: value for name, value in values.items() if seen.values.get(name) != value}
    if not put:
        return None
    return Write({**put, TOKEN: values[TOKEN]}, seen.version, frozenset(seen.values))


def _address(wanted: Announcement, seen: StoredEntries, name: str) -> str:
    """Return the expected address; empty if the host has none, or if it is not known.

    An existing address stays if it is valid: nodes resolve names to addresses in any order.
    """
    stored = seen.values.get(name, "")
    same_host = seen.values.get("hostname") == wanted.endpoint.host
    if wanted.addresses is None:
        return stored if same_host else ""
    fit = wanted.addresses_of(name)
    if same_host and stored in fit:
        return stored
    return fit[0] if fit else ""

"""Drops every packet to and from one server, in both directions, without a FIN or an RST: a power cut, a dead network.

The kernel's packet filter does it (nftables). Its table belongs to a process `nft` that this one feeds by a pipe: when
either ends, however it ends, the kernel removes the table.
"""

import os
import shutil
import subprocess
from collections.abc import Collection, Iterable
from pathlib import Path
from typing import Final

from lab.cache import cache_directory, made_once
from lab.errors import LabError, MissingPrerequisite
from lab.packages import PackageSource, loaded, unpack

_SOURCE: Final = PackageSource(
    server="nftables",
    suite="bookworm",
    packages=("nftables",),
    series="1.",
)
_TIMEOUT_S: Final = 10.0
_CAP_NET_ADMIN: Final = 1 << 12


def require_network_admin() -> None:
    """Raise `MissingPrerequisite` unless this process may filter packets; root in a container usually may not."""
    capabilities = Path("/proc/self/status").read_text().partition("CapEff:")[2].split()[0]
    if os.geteuid() != 0 or not int(capabilities, 16) & _CAP_NET_ADMIN:
        raise MissingPrerequisite("dropping packets needs root with CAP_NET_ADMIN")


class PacketFilter:
    """Rules of the kernel's packet filter that hold from the moment this is made until `end`."""

    def __init__(self, table: str, rules: Iterable[str]) -> None:
        """Let rules hold.

        Args:
            table: Name of the table that they make.
            rules: Commands of nftables.

        Raises:
            MissingPrerequisite: This process may not filter packets.
            LabError: The kernel refuses the rules.
        """
        require_network_admin()
        self._table = table
        self._process = subprocess.Popen(
            [*_program(), "--interactive"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
        )
        self._run(rules)

    def end(self) -> None:
        """Let all packets through again; harmless when repeated."""
        self._process.communicate(timeout=_TIMEOUT_S)  # Its input ends, so it does.

    def _run(self, commands: Iterable[str]) -> None:
        """Send commands as one transaction, and wait until it holds."""
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.write(f"{'; '.join(commands)}\nlist table inet {self._table}\n".encode())
        self._process.stdin.flush()
        for line in self._process.stdout:
            if line.startswith(b"Error"):
                self.end()
                raise LabError(f"nftables: {line.decode().strip()}")
            if line.rstrip() == b"}":
                return
        raise LabError("nft ended before it dropped packets")


class NetworkLoss(PacketFilter):
    """Drops the packets to and from all addresses of a network of this machine, such as `127.12.0.0/16`."""

    def __init__(self, network: str) -> None:
        """Begin to drop packets.

        Raises:
            LabError: As `PacketFilter`.
        """
        table = f"primacy-lab-{network.replace('/', '-').replace('.', '-')}"
        chain = f"inet {table} received"
        rules = (
            f"add table inet {table} {{ flags owner; }}",
            f"add chain {chain} {{ type filter hook input priority -300; }}",
            *(f"add rule {chain} ip {end} {network} drop" for end in ("saddr", "daddr")),
        )
        super().__init__(table, rules)


class PacketLoss(PacketFilter):
    """Drops the packets of one server from the moment it is made until `end`."""

    def __init__(self, ports: Collection[int], group: int, connections: Iterable[tuple[int, int]]) -> None:
        """Begin to drop packets.

        Args:
            ports: Where the server listens.
            group: Id of the group that its process runs in, and no other process: tells which connections the server
                opens from now on.
            connections: Local and remote port of those that it opened until now.

        Raises:
            LabError: As `PacketFilter`.
        """
        table = f"primacy-lab-{min(ports)}"
        super().__init__(table, _rules(table, ports, group, connections))


def _rules(table: str, ports: Collection[int], group: int, connections: Iterable[tuple[int, int]]) -> tuple[str, ...]:
    listening = ", ".join(map(str, ports))
    opened = "".join(f"add element inet {table} opened {{ {local} . {remote} }}; " for local, remote in connections)
    return (
        f"add table inet {table} {{ flags owner; }}",
        f"add set inet {table} opened {{ type inet_service . inet_service; flags dynamic; }}",
        f"{opened}add chain inet {table} sent {{ type filter hook output priority -300; }}",
        # Only a packet that is being sent still belongs to a process. Other connections have the listening port.
        f"add rule inet {table} sent meta skgid {group} add @opened {{ tcp sport . tcp dport }}",
        f"add chain inet {table} received {{ type filter hook input priority -300; }}",
        f"add rule inet {table} received tcp sport . tcp dport @opened drop",
        f"add rule inet {table} received tcp dport . tcp sport @opened drop",
        f"add rule inet {table} received tcp sport {{ {listening} }} drop",
        f"add rule inet {table} received tcp dport {{ {listening} }} drop",
    )


def _program() -> tuple[str, ...]:
    """Return the start of a command line that runs nft, from the system or else from the lab's cache."""
    installed = shutil.which("nft", path=f"{os.environ.get('PATH', '')}:/usr/sbin:/sbin")
    if installed is not None:
        return (installed,)
    root = cache_directory() / _SOURCE.server
    with made_once(root) as scratch:
        if scratch:
            unpack(_SOURCE, scratch, lambda line: None)
    return loaded(root, Path("usr/sbin/nft"))

"""Hosts as network namespaces, each with a link to one router. Site `dcN` has the addresses 10.N.0.0/16.

The namespaces have no names and no link to the machine's own network. Several labs can therefore use the same
addresses, and the kernel removes everything when the processes end.
"""

import contextlib
import itertools
import os
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from lab.errors import MissingPrerequisite
from lab.sites import delay_line
from lab.sites.programs import program, run

SITES: Final = ("dc1", "dc2", "dc3")
VIRTUAL_IPS: Final = ("192.168.0.100", "fd00::100")
"""Free addresses in the segment of `add_to_lan`."""

_ROUTER: Final = "10.0.0.1"
_IPV6_ROUTER: Final = "fe80::1"
_ETH_P_ALL: Final = 3
_SO_RCVBUFFORCE: Final = 33
_CURRENT: Final = "/proc/thread-self/ns/net"


def address(site: str, number: int) -> str:
    """Return the address of a host in a site."""
    return f"10.{site.removeprefix('dc')}.0.{number}"


def ipv6_address(site: str, number: int) -> str:
    """Return the address of a host that has only IPv6. `subnet` and `Network.delayed` do not cover it."""
    return f"fd00:{site.removeprefix('dc')}::{number}"


def subnet(site: str) -> str:
    """Return the prefix of all addresses of a site."""
    return f"{address(site, 0)}/16"


class Host:
    """A network namespace with one address. Creating one raises `OSError` without the privilege.

    Attributes:
        name: Empty unless a `NameServer` has registered the host.
        etc: Directory with its `hosts` and `resolv.conf`; None = it has those of the machine.
    """

    def __init__(self, address: str) -> None:
        self.address = address
        self.name = ""
        self.etc: Path | None = None
        with _restoring_namespace():
            os.unshare(os.CLONE_NEWNET)
            self._descriptor = os.open(_CURRENT, os.O_RDONLY)
        self.namespace = f"/proc/{os.getpid()}/fd/{self._descriptor}"

    @property
    def family(self) -> socket.AddressFamily:
        return socket.AF_INET6 if ":" in self.address else socket.AF_INET

    @contextlib.contextmanager
    def entered(self) -> Iterator[None]:
        """Put the sockets and processes that this thread creates on the host. The block must not await."""
        with _restoring_namespace():
            os.setns(self._descriptor, os.CLONE_NEWNET)
            yield

    def configure(self, *commands: str, ipv6: bool = False) -> None:
        """Run commands of ip(8) on the host; rules for IPv6 addresses need `ipv6`."""
        ip = program("ip")  # A download needs the machine's network.
        with self.entered():
            run(*ip, *(["-6"] if ipv6 else []), "-batch", "-", script="\n".join(commands) + "\n")

    def close(self) -> None:
        os.close(self._descriptor)


class Network:
    """The router and its hosts."""

    def __init__(self) -> None:
        self._router = Host(_ROUTER)
        self._hosts: list[Host] = []
        self._virtual_ips: dict[str, Host] = {}
        self._router.configure("link set lo up", f"address add {_ROUTER}/32 dev lo", "link add lan up type bridge")
        with self._router.entered():
            Path("/proc/sys/net/ipv4/ip_forward").write_text("1")

    def add_host(self, address: str) -> Host:
        """Return a new host that reaches all others."""
        host, link = Host(address), f"host{len(self._hosts)}"
        self._hosts.append(host)
        self._router.configure(
            f"link add {link} type veth peer name eth0 netns {host.namespace}",
            f"link set {link} up",
        )
        host.configure("link set lo up", "link set eth0 up")
        self._add_address(host, address)
        if host.family is socket.AF_INET6:
            self._router.configure(f"address add {_IPV6_ROUTER}/64 dev {link} nodad")
            with self._router.entered():
                Path("/proc/sys/net/ipv6/conf/all/forwarding").write_text("1")
            host.configure(f"route add default via {_IPV6_ROUTER} dev eth0")
        else:
            host.configure(f"route add default via {_ROUTER} dev eth0 onlink")
        return host

    def renumber(self, host: Host, address: str) -> None:
        """Replace the address of a host with a free one."""
        self._add_address(host, address)  # First, because the default route would disappear with the last address.
        self._delete_address(host, host.address)
        host.address = address

    def move_virtual_ip(self, address: str, host: Host) -> None:
        """Give a host a further address, and take it from the host that has it."""
        if (holder := self._virtual_ips.get(address)) is not host:
            if holder is not None:
                self._delete_address(holder, address)
            self._add_address(host, address)
            self._virtual_ips[address] = host

    def _add_address(self, host: Host, address: str) -> None:
        host.configure(f"address add {address} dev eth0{' nodad' if ':' in address else ''}")
        self._router.configure(f"route add {address} dev host{self._hosts.index(host)}")

    def _delete_address(self, host: Host, address: str) -> None:
        host.configure(f"address delete {address}/{128 if ':' in address else 32} dev eth0")
        self._router.configure(f"route delete {address}")

    @contextlib.contextmanager
    def _rules(self, rules: Sequence[str], *, ipv6: bool) -> Iterator[None]:
        self._router.configure(*(f"rule add {rule}" for rule in rules), ipv6=ipv6)
        try:
            yield
        finally:
            self._router.configure(*(f"rule delete {rule}" for rule in reversed(rules)), ipv6=ipv6)

    def add_route(self, prefix: str, host: Host) -> None:
        """Make a host the router of a subnet."""
        self._router.configure(f"route add {prefix} via {host.address}")
        with host.entered():
            Path("/proc/sys/net/ipv4/ip_forward").write_text("1")

    def add_to_lan(self, host: Host) -> None:
        """Give a host a second interface, in one Ethernet segment for all sites; `cut_off` does not affect it."""
        number = self._hosts.index(host) + 1
        self._router.configure(
            f"link add lan{number} type veth peer name eth1 netns {host.namespace}",
            f"link set lan{number} master lan up",
        )
        addresses = (f"address add 192.168.0.{number}/24 dev eth1", f"address add fd00::{number}/64 dev eth1 nodad")
        host.configure(*addresses, "link set eth1 up")

    @contextlib.contextmanager
    def captured(self) -> Iterator[list[bytes]]:
        """Yield a list that collects every packet between two hosts until the block ends."""
        packets: list[bytes] = []
        ended = threading.Event()
        with self._router.entered():
            tap = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(_ETH_P_ALL))
        tap.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, 256 << 20)
        tap.settimeout(0.1)

        def collect() -> None:
            while True:
                try:
                    packet, (_, _, direction, *_) = tap.recvfrom(1 << 17)
                except TimeoutError:
                    if ended.is_set():
                        return
                else:
                    if direction != socket.PACKET_OUTGOING:  # The router sees each packet twice.
                        packets.append(packet)
                    tap.settimeout(1e-6 if ended.is_set() else 0.1)

        collector = threading.Thread(target=collect, name="lab-capture")
        with tap:
            collector.start()
            try:
                yield packets
            finally:
                ended.set()
                collector.join()

    @contextlib.contextmanager
    def blocked(self, address: str, port: int) -> Iterator[None]:
        """Silently drop the TCP packets of a host that have this port at either end."""
        selectors = itertools.product(("from", "to"), ("sport", "dport"))
        rules = [f"priority 50 {side} {address} ipproto tcp {end} {port} blackhole" for side, end in selectors]
        with self._rules(rules, ipv6=":" in address):
            yield

    @contextlib.contextmanager
    def cut_between(self, first: str, second: str) -> Iterator[None]:
        """Silently drop the packets between two addresses; both still reach all others."""
        rules = [
            f"priority 60 from {sender} to {receiver} blackhole"
            for sender, receiver in ((first, second), (second, first))
        ]
        with self._rules(rules, ipv6=":" in first):
            yield

    @contextlib.contextmanager
    def cut_off(self, prefix: str) -> Iterator[None]:
        """Silently drop all packets between an address or subnet and the rest; traffic within it continues."""
        priority = 200 if "/" in prefix else 100  # A host that is cut off stays so within a site that is cut off.
        router = _IPV6_ROUTER if ":" in prefix else _ROUTER
        rules = (
            f"priority {priority} from {prefix} to {prefix} lookup main",
            # ARP needs these two. Without it, senders would get "no route to host" instead of silence.
            f"priority {priority} from {prefix} to {router} lookup main",
            f"priority {priority} from {router} to {prefix} lookup main",
            f"priority {priority + 1} from {prefix} blackhole",
            f"priority {priority + 2} to {prefix} blackhole",
        )
        with self._rules(rules, ipv6=":" in prefix):
            yield

    @contextlib.contextmanager
    def delayed(self, round_trip_s: float) -> Iterator[None]:
        """Delay all packets between two sites by half of this time; packets on their way at the end are lost."""
        device, table = delay_line.DEVICE, 100
        rules = [
            f"priority 300 iif {device} lookup main",
            *(
                f"priority 301 from {subnet(sender)} to {subnet(receiver)} lookup {table}"
                for sender, receiver in itertools.permutations(SITES, 2)
            ),
        ]
        with self._router.entered():
            command = (sys.executable, "-I", delay_line.__file__, str(round_trip_s / 2))
            line = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        with line:
            assert line.stdout is not None
            if not line.stdout.readline():
                raise MissingPrerequisite("a delay between sites needs /dev/net/tun")
            self._router.configure(
                f"link set {device} up txqueuelen 10000",
                f"route add default dev {device} table {table}",
                *(f"rule add {rule}" for rule in rules),
            )
            try:
                yield
            finally:
                self._router.configure(*(f"rule delete {rule}" for rule in reversed(rules)))

    def close(self) -> None:
        for host in (*self._hosts, self._router):
            host.close()


@contextlib.contextmanager
def _restoring_namespace() -> Iterator[None]:
    with Path(_CURRENT).open("rb", buffering=0) as original:
        try:
            yield
        finally:
            os.setns(original, os.CLONE_NEWNET)

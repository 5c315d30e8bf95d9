"""The name server of the installed world, and the files with which a Debian host uses it."""

import contextlib
import ipaddress
import socket
import struct
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from lab.sites.network import Host

DOMAIN: Final = "example.test"

_HEADER_BYTES: Final = 12
_TYPE_PTR: Final = 12
_ADDRESS_TYPES: Final = {4: 1, 6: 28}
"""The record types A and AAAA, by IP version."""
_RESPONSE_FLAGS: Final = 0x8580
_NXDOMAIN: Final = 3
_TTL_S: Final = 1


class NameServer:
    """A thread that answers forward and reverse lookups in `DOMAIN` over UDP.

    Attributes:
        hosts: Each name, without the domain, resolves to the present address of its host. Add a name for an alias; a
            reverse lookup returns the first one.
        delay_s: How long each response takes.
    """

    def __init__(self, host: Host) -> None:
        self.hosts: dict[str, Host] = {}
        self.delay_s = 0.0
        self._address = host.address
        self._is_hanging = False
        self._closed = threading.Event()
        with host.entered():
            self._socket = socket.socket(host.family, socket.SOCK_DGRAM)
        self._socket.bind((host.address, 53))
        self._socket.settimeout(0.5)
        self._thread = threading.Thread(target=self._serve, daemon=True)
        self._thread.start()

    def register(self, host: Host, name: str, etc: Path) -> None:
        """Name a host, and write its files to `etc`. As on Debian, its own name resolves to 127.0.1.1 there."""
        files = {
            "hostname": name,
            "hosts": f"127.0.0.1 localhost\n127.0.1.1 {name}.{DOMAIN} {name}\n::1 localhost ip6-localhost ip6-loopback",
            "resolv.conf": f"search {DOMAIN}\nnameserver {self._address}",
            "nsswitch.conf": "passwd: files\ngroup: files\nhosts: files dns",
        }
        etc.mkdir(parents=True)
        for file, content in files.items():
            (etc / file).write_text(f"{content}\n")
        host.name, host.etc, self.hosts[name] = name, etc, host

    @contextlib.contextmanager
    def hanging(self) -> Iterator[None]:
        """Drop all queries until the end of the block."""
        self._is_hanging = True
        try:
            yield
        finally:
            self._is_hanging = False

    def close(self) -> None:
        self._closed.set()
        self._thread.join()
        self._socket.close()

    def _serve(self) -> None:
        while not self._closed.is_set():
            with contextlib.suppress(TimeoutError):
                query, client = self._socket.recvfrom(1500)
                if not self._is_hanging:
                    threading.Timer(self.delay_s, self._respond, (query, client)).start()

    def _respond(self, query: bytes, client: tuple[str, int]) -> None:
        labels, offset = [], _HEADER_BYTES
        while length := query[offset]:
            labels.append(query[offset + 1 : offset + 1 + length].decode().lower())
            offset += 1 + length
        (record_type,) = struct.unpack_from("!H", query, offset + 1)
        records = self._records(".".join(labels))
        answer = b""
        if data := records.get(record_type):
            answer = struct.pack("!3HIH", 0xC000 | _HEADER_BYTES, record_type, 1, _TTL_S, len(data)) + data
        header = struct.pack("!5H", _RESPONSE_FLAGS | (0 if records else _NXDOMAIN), 1, bool(answer), 0, 0)
        with contextlib.suppress(OSError):  # The client's address is gone, or this server is closed.
            self._socket.sendto(query[:2] + header + query[_HEADER_BYTES : offset + 5] + answer, client)

    def _records(self, question: str) -> dict[int, bytes]:
        """Return the data of a name by record type; empty = the name does not exist."""
        for name, host in tuple(self.hosts.items()):
            address, full_name = ipaddress.ip_address(host.address), f"{name}.{DOMAIN}"
            if question == full_name:
                return {_ADDRESS_TYPES[address.version]: address.packed}
            if question == address.reverse_pointer:
                return {_TYPE_PTR: b"".join(bytes([len(part)]) + part for part in f"{full_name}.".encode().split(b"."))}
        return {}

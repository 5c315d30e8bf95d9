"""Reads `read_only` of a running MariaDB server from its memory.

The agent has no account on its server, and must not take the word of the node that orders it to replace the data.
MariaDB exports its global variables for plugins, also in stripped builds, so the program names the address.
"""

import mmap
import os
import struct
from pathlib import Path
from typing import Final

from services.agent.errors import Refused
from services.agent.process import Process

_SYMBOL_NAME: Final = b"opt_readonly\0"
"""The server checks this variable before each write. `SET GLOBAL read_only = ON` sets it when running commits end."""
_PROGRAMS: Final = ("mariadbd", "mysqld")
_MAGIC: Final = b"\x7fELF\x02\x01"
"""64 bits, little-endian. The following structures are those of elf(5)."""
_HEADER: Final = struct.Struct("<16xH22xQ12xH")  # Type, offset and number of the sections.
_SECTION: Final = struct.Struct("<4xI16xQQI20x")  # Type, offset, size, section of its names.
_SYMBOL: Final = struct.Struct("<I2xHQQ")  # Offset of the name, section, address, size.
_ET_DYN, _SHT_DYNSYM = 3, 11


class ReadOnlyVariable:
    """The variable of one process. It stays readable after the agent has given up its capabilities."""

    def __init__(self, server: Process) -> None:
        """Find it, or raise `Refused`. Blocks."""
        try:
            program, start = _mapped_program(server)
            is_relocated, address, self._size = _find_symbol(program)
            self._address = address + (start if is_relocated else 0)
            self._memory = os.open(f"/proc/{server.pid}/mem", os.O_RDONLY)
        except (OSError, ValueError, struct.error) as error:
            raise Refused(
                f"the agent cannot read `read_only` from the server's memory ({error});"
                " allow it CAP_SYS_PTRACE, or use a `rebuild` hook"
            ) from None

    def is_on(self) -> bool:
        """Return whether the server is read-only now; False if its process has ended. May raise `OSError`."""
        return any(os.pread(self._memory, self._size, self._address))


def _mapped_program(server: Process) -> tuple[Path, int]:
    """Return the file of the server's program, and where it begins in memory."""
    for mapping in Path(f"/proc/{server.pid}/maps").read_text(errors="replace").splitlines():
        addresses, *_, path = mapping.removesuffix(" (deleted)").split(maxsplit=5)
        if Path(path).name.startswith(_PROGRAMS):
            # After an upgrade, only this link leads to the running program. It names the loader if that was started.
            file = f"/proc/{server.pid}/exe" if path == server.identity.program else path
            return Path(file), int(addresses.partition("-")[0], 16)
    raise ValueError(f"its program is not named {' or '.join(_PROGRAMS)}")


def _find_symbol(program: Path) -> tuple[bool, int, int]:
    """Return whether the address of the variable is relative to the program's start, that address, and its size."""
    with program.open("rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as image:
        if image[: len(_MAGIC)] != _MAGIC:
            raise ValueError("its program is not a 64-bit little-endian one")
        kind, first, count = _HEADER.unpack_from(image)
        sections = list(_SECTION.iter_unpack(image[first : first + count * _SECTION.size]))
        for _, offset, size, link in (section for section in sections if section[0] == _SHT_DYNSYM):
            names = sections[link][1]
            for name, section, address, length in _SYMBOL.iter_unpack(image[offset : offset + size]):
                if section and image[names + name : names + name + len(_SYMBOL_NAME)] == _SYMBOL_NAME:
                    return kind == _ET_DYN, address, length
    raise ValueError("its program does not export the variable")

"""Options with which a MariaDB server of the lab encrypts its binary log."""

import secrets
from pathlib import Path
from typing import Final

from lab.packages import PackageSource
from lab.stores import find_program

ENCRYPTING_VERSION: Final = "10.11"
_PLUGINS: Final = PackageSource("MariaDB plugins", "bookworm", ("mariadb-server",), f"{ENCRYPTING_VERSION}.")
"""The package of the server itself has no plugins."""


def encryption_options(directory: Path) -> tuple[str, ...]:
    """Return the options for a server of `ENCRYPTING_VERSION`, with a new key file in `directory`."""
    keys = directory / "keys.txt"
    keys.write_text(f"1;{secrets.token_hex(32)}\n", encoding="utf-8")
    return (
        f"--plugin-dir={find_program(_PLUGINS)}/usr/lib/mysql/plugin",
        "--plugin-load-add=file_key_management",
        f"--file-key-management-filename={keys}",
        "--encrypt-binlog=ON",
    )

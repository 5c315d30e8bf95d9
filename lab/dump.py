"""The programs with which a DBA copies and repairs servers: the dump client of each flavour, and Percona Toolkit."""

import asyncio
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from lab.cache import cache_directory, made_once
from lab.conda import install
from lab.distribution import find_distribution
from lab.errors import LabError
from lab.instance import LabInstance
from lab.packages import PackageSource, loaded, unpack
from services.shared.topology.server import Flavor

_MYSQL_CLIENTS: Final = "mysql-client=8.4.2"
_SUITES: Final = {"10.11": "bookworm", "11.8": "trixie"}
_MARIADB_NAMES: Final = {"mysql": "mariadb", "mysqldump": "mariadb-dump"}
_TOOLKIT: Final = PackageSource("Percona Toolkit 3", "bookworm", ("percona-toolkit",), "3.")
_TIMEOUT_S: Final = 240


def find_client(flavor: Flavor, name: str) -> tuple[str, ...]:
    """Return the start of a command line of a client such as `mysqldump`. It may install it, and blocks."""
    if flavor is Flavor.MARIADB:
        series = "{}.{}".format(*find_distribution(flavor).numbers)
        source = PackageSource(
            f"MariaDB client {series}", _SUITES[series], ("mariadb-client", "mariadb-backup"), series
        )
        return loaded(_unpacked(source), Path("usr/bin") / _MARIADB_NAMES.get(name, name))
    root = cache_directory() / _MYSQL_CLIENTS.replace("=", "-")
    with made_once(root) as scratch:
        if scratch:
            install(_MYSQL_CLIENTS, scratch / "client")
    return (str(root / "client/bin" / name),)


def client_program(server: LabInstance, name: str) -> tuple[str, ...]:
    """Return the command line with which `mysql` or `mysqldump` logs in as root. It may install them, and blocks."""
    program = find_client(server.flavor, name)
    login = f"--defaults-file={option_file(server)}", f"--host={server.host}", f"--port={server.port}"
    # From 11.4 on, MariaDB's clients verify by default, and then refuse a server without TLS.
    return *program, *login, *["--skip-ssl-verify-server-cert"] * (server.flavor is Flavor.MARIADB)


def toolkit_program(name: str) -> tuple[str, ...]:
    """Return the start of a command line of Percona Toolkit, such as `pt-table-sync`. It may install it, and blocks."""
    root = _unpacked(_TOOLKIT)
    patterns = ("usr/lib/*/perl*/5.*", "usr/lib/*/perl-base", "usr/share/perl/5.*", "usr/share/perl5")
    modules = (f"-I{path}" for pattern in patterns for path in sorted(root.glob(pattern)))
    plugins = next(root.glob("usr/lib/*/libmariadb3/plugin"))
    perl = loaded(root, Path("usr/bin/perl"))
    return "env", f"MARIADB_PLUGIN_DIR={plugins}", *perl, *modules, str(root / "usr/bin" / name)


def option_file(server: LabInstance) -> Path:
    """Return a private option file with the account of root."""
    path, root = server.directory / ".my.cnf", server.credentials.root
    path.touch(mode=0o600)
    path.write_text(f"[client]\nuser={root.user}\npassword={root.password}\n", encoding="utf-8")
    return path


async def reload_from_dump(replica: LabInstance, source: LabInstance, database: str, *options: str) -> None:
    """Replace a database of a replica with a dump of its source, which has the default options unless some are given.

    The replica must have applied everything, because its position does not change.
    """
    is_mysql = source.flavor is Flavor.MYSQL
    options = (*options, *["--set-gtid-purged=OFF"] * is_mysql, "--databases", database)
    dump = await run_program([*await asyncio.to_thread(client_program, source, "mysqldump"), *options])
    script = f"SET sql_log_bin = 0; DROP DATABASE `{database}`;\n".encode() + dump
    if is_mysql:
        script = b"SET GLOBAL super_read_only = OFF;\n" + script + b"\nSET GLOBAL super_read_only = ON;"
    await run_program(await asyncio.to_thread(client_program, replica, "mysql"), script)


async def run_program(command: Sequence[str], stdin: bytes = b"", *, codes: Sequence[int] = (0,)) -> bytes:
    """Return the standard output of a program; raise `LabError` unless it ends with one of these exit codes."""
    done = await asyncio.to_thread(subprocess.run, command, input=stdin, capture_output=True, timeout=_TIMEOUT_S)
    if done.returncode not in codes:
        raise LabError(f"exit code {done.returncode}: {done.stderr.decode(errors='replace')}")
    return done.stdout


def _unpacked(source: PackageSource) -> Path:
    root = cache_directory() / source.server.lower().replace(" ", "-")
    with made_once(root) as scratch:
        if scratch:
            unpack(source, scratch, lambda _: None)
    return root

"""Which server software the lab runs, and how to start a program of it.

MySQL 9.7 and both series of MariaDB come from Debian, all other versions of MySQL from conda-forge. Debian has
MySQL only in its unstable suite, which drops old versions, so only `make test-versions` uses 9.7.
"""

import os
import re
import subprocess
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from lab.cache import cache_directory, made_once
from lab.conda import install
from lab.errors import LabError, ServerUnavailable
from lab.packages import PackageSource, Progress, loaded, unpack
from lab.wording import row_of_today, worded
from services.shared.topology.server import Flavor

_DEBIAN: Final = {
    "MySQL 9.7": PackageSource(
        server="MySQL 9.7",
        suite="sid",
        packages=("mysql-server-core", "mysql-client-core"),
        series="9.7.",
    ),
    "MariaDB 10.11": PackageSource(
        server="MariaDB 10.11",
        suite="bookworm",
        packages=("mariadb-server-core", "mariadb-client-core"),
        series="10.11.",
    ),
    "MariaDB 11.8": PackageSource(
        server="MariaDB 11.8",
        suite="trixie",
        packages=("mariadb-server-core", "mariadb-client-core"),
        series="11.8.",
    ),
}
_PRODUCT: Final = {Flavor.MYSQL: "MySQL", Flavor.MARIADB: "MariaDB"}
DEFAULT_VERSIONS: Final = {Flavor.MYSQL: "8.4", Flavor.MARIADB: "10.11"}
_PINNED: Final = {"5.7": "5.7.20", "8.0": "8.0.33", "8.4": "8.4.2", "9.6": "9.6.0"}
_CHOICE: Final = {Flavor.MYSQL: "PRIMACY_LAB_MYSQL", Flavor.MARIADB: "PRIMACY_LAB_MARIADB"}
"""Environment variables that name another default version: `PRIMACY_LAB_MYSQL=8.0 make test`."""

FURTHER_VERSIONS: Final = (
    (Flavor.MYSQL, "9.6"),
    (Flavor.MYSQL, "8.0"),
    (Flavor.MYSQL, "8.0.21"),
    (Flavor.MYSQL, "5.7"),
    (Flavor.MARIADB, "11.8"),
)
"""What tests run on beside the default versions."""

_VERSION: Final = re.compile(r"Ver (\d+)\.(\d+)\.(\d+)\S*")


@dataclass(frozen=True, slots=True)
class Distribution:
    """An installed server.

    Attributes:
        version: As its binary says it, such as `9.7.4-2`.
        program: Start of each command line: the server itself, or the dynamic loader it came with, which loads it.
        directory_options: Options that say where messages, character sets and plugins are.
        share: Folder with its messages and SQL scripts.
    """

    flavor: Flavor
    version: str
    program: tuple[str, ...]
    directory_options: tuple[str, ...]
    share: Path

    @property
    def numbers(self) -> tuple[int, int, int]:
        """The version to compare with others."""
        return _numbers(f"Ver {self.version}")

    def worded(self, text: str) -> str:
        """Return a statement or an option of MySQL as this version of it knows it; MariaDB gets what it is given."""
        return worded(text, self.numbers) if self.flavor is Flavor.MYSQL else text

    def row_of_today(self, row: dict[str, Any]) -> dict[str, Any]:
        """Return a row of `SHOW REPLICA STATUS` with the names that MySQL's columns have today."""
        return row_of_today(row, self.numbers) if self.flavor is Flavor.MYSQL else row


def default_version(flavor: Flavor) -> str:
    """Return the series or version of tests that name none."""
    return os.environ.get(_CHOICE[flavor]) or DEFAULT_VERSIONS[flavor]


def find_distribution(flavor: Flavor, version: str = "", progress: Progress = lambda line: None) -> Distribution:
    """Return a server of `flavor`, installed into the cache if need be.

    Args:
        version: A series (`8.0`: its pinned version, else the newest) or one version (`8.0.21`); empty: the default.

    Raises:
        MissingPrerequisite: This machine cannot install it.
        ServerUnavailable: The installation failed.
    """
    version = version or default_version(flavor)
    version = _PINNED.get(version, version)
    server = f"{_PRODUCT[flavor]} {version}"
    root = cache_directory() / server.lower().replace(" ", "-")
    with made_once(root) as scratch:
        if scratch:
            _install(server, flavor, version, scratch, progress)
            _describe(scratch, flavor)
    distribution = _describe(root, flavor)
    progress(f"{server}: {distribution.version} in {root}")
    return distribution


def _install(server: str, flavor: Flavor, version: str, root: Path, progress: Progress) -> None:
    if server in _DEBIAN:
        unpack(_DEBIAN[server], root, progress)
    elif flavor is Flavor.MYSQL:
        package = "mysql" if version.startswith("5.") else "mysql-server"
        progress(f"{server}: installing from conda-forge")
        install(f"{package}={version}", root / "server")
    else:
        known = " and ".join(name for name in _DEBIAN if name.startswith(_PRODUCT[flavor]))
        raise ServerUnavailable(server, "the lab knows no package of it", f"There are {known}.")


def _describe(root: Path, flavor: Flavor) -> Distribution:
    return _describe_conda(root, flavor) if (root / "server").exists() else _describe_debian(root, flavor)


def _describe_debian(root: Path, flavor: Flavor) -> Distribution:
    usr = root / "usr"
    program = loaded(root, Path("usr/sbin") / ("mysqld" if flavor is Flavor.MYSQL else "mariadbd"))
    share = next(path for path in (usr / "share/mariadb", usr / "share/mysql") if path.exists())
    options = [f"--basedir={usr}", f"--lc-messages-dir={share}"]
    if flavor is Flavor.MYSQL:
        options.append(f"--plugin-dir={usr}/lib/mysql/plugin")
    return Distribution(flavor, _run_version(program), program, tuple(options), share)


def _describe_conda(root: Path, flavor: Flavor) -> Distribution:
    server = root / "server"
    program, share = (str(server / "bin/mysqld"),), server / "share/mysql"
    options = (f"--basedir={server}", f"--lc-messages-dir={share}", f"--plugin-dir={server}/lib/plugin")
    # Its own paths are those of the folder in which it was installed, before that got its name.
    return Distribution(
        flavor, _run_version(program), program, (*options, f"--character-sets-dir={share}/charsets"), share
    )


def _run_version(program: tuple[str, ...]) -> str:
    done = subprocess.run(
        [*program, "--no-defaults", "--version"], capture_output=True, text=True, timeout=30, check=False
    )
    match = _VERSION.search(done.stdout)
    if match is None:
        raise LabError(f"{program[-1]} does not run: {done.stderr.strip() or done.stdout.strip()}")
    return match[0].removeprefix("Ver ")


def _numbers(text: str) -> tuple[int, int, int]:
    match = _VERSION.match(text)
    assert match is not None
    return int(match[1]), int(match[2]), int(match[3])

"""Installs programs from conda-forge, which keeps old versions. Needs neither privileges nor a conda client."""

import asyncio
import tempfile
from pathlib import Path

from lab.cache import cache_directory, made_once
from lab.errors import ServerUnavailable


def find_program(name: str, package: str) -> Path:
    """Return a program of a package, which is installed into the lab's cache at the first call."""
    root = cache_directory() / name
    with made_once(root) as scratch:
        if scratch:
            install(package, scratch / "prefix")
    return root / "prefix/bin" / name


def install(package: str, prefix: Path) -> None:
    """Install a package, such as `mysql-server=8.4.2`, with its libraries into a new directory.

    Runs an event loop of its own: coroutines call it in a thread.

    Raises:
        ServerUnavailable: conda-forge is unreachable, or has no such package for this machine.
    """
    # On the same file system, the installed files are hard links to the downloaded ones.
    with tempfile.TemporaryDirectory(dir=prefix.parent) as downloads:
        asyncio.run(_install(package, prefix, Path(downloads)))


async def _install(package: str, prefix: Path, downloads: Path) -> None:
    # A large native library, which a run with a filled cache does not need.
    import rattler
    from rattler.exceptions import GatewayError, InstallerError, SolverError

    try:
        records = await rattler.solve(
            ["conda-forge"],
            [package],
            gateway=rattler.Gateway(cache_dir=cache_directory() / "conda-index"),
            virtual_packages=rattler.VirtualPackage.detect(),
        )
        await rattler.install(records, prefix, cache_dir=downloads, execute_link_scripts=False, show_progress=False)
    except (GatewayError, InstallerError, SolverError) as error:
        remedy = "Check that conda.anaconda.org is reachable and that conda-forge has this version."
        raise ServerUnavailable(package, " ".join(str(error).split()), remedy) from error

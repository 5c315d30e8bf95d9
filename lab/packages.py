"""Servers out of Debian packages, unpacked into a folder of their own; the system stays untouched.

apt runs with a configuration, package lists and an empty status file below that folder, so it fetches a server with all
its libraries, down to the C library and the dynamic loader, for a machine that has nothing. It needs no privileges.

Signatures are checked with `debian-archive-keys.asc`, because Ubuntu has no keyring for Debian's archive. The file has
the archive and release keys of Debian 12 and 13; https://ftp-master.debian.org/keys.html lists their fingerprints.
"""

import os
import pwd
import shutil
import subprocess
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from lab.errors import LabError, MissingPrerequisite, ServerUnavailable

_KEYS: Final = Path(__file__).with_name("debian-archive-keys.asc")
_DEFAULT_MIRROR: Final = "http://deb.debian.org/debian"
_DOWNLOAD_TIMEOUT_S: Final = 900

Progress = Callable[[str], None]


@dataclass(frozen=True, slots=True)
class PackageSource:
    """What to fetch, from where.

    Attributes:
        server: Product and series for people, such as `MySQL 9.7`.
        suite: Debian's suite that has it.
        packages: Their dependencies come with them. The first is the server.
        series: What the version of the first has to start with, epoch left out.
    """

    server: str
    suite: str
    packages: tuple[str, ...]
    series: str


def unpack(source: PackageSource, root: Path, progress: Progress) -> None:
    """Download `source` and unpack it below `root`, an empty directory.

    Raises:
        MissingPrerequisite: This machine has no apt, or the suite now has another series.
        ServerUnavailable: The download failed.
    """
    _require_apt(source)
    work = root / ".apt"
    environment = _apt_environment(source, work)
    progress(f"{source.server}: reading Debian's {source.suite} package list")
    _apt(source, environment, "update", "--quiet=2", "--error-on=any")
    _check_series(source, environment)
    progress(f"{source.server}: downloading {' '.join(source.packages)} and their libraries")
    _apt(source, environment, "install", "--quiet=2", "--yes", "--download-only", *source.packages)
    archives = sorted((work / "archives").glob("*.deb"))
    progress(f"{source.server}: unpacking {len(archives)} packages")
    for archive in archives:
        subprocess.run(["dpkg-deb", "--extract", archive, root], check=True, timeout=_DOWNLOAD_TIMEOUT_S)
    shutil.rmtree(work)


def loaded(root: Path, program: Path) -> tuple[str, ...]:
    """Return the start of a command line that runs a program below `root` with the libraries there."""
    loaders = sorted(path for path in root.glob("**/ld-linux-*.so.*") if path.is_file())
    libraries = sorted({str(path.parent) for path in root.glob("**/lib/**/*.so.*") if "/share/" not in str(path)})
    if not loaders:
        raise LabError(f"{root} has no dynamic loader; remove that directory to install again")
    return (str(loaders[0]), "--library-path", ":".join(libraries), str(root / program))


def _require_apt(source: PackageSource) -> None:
    missing = [tool for tool in ("apt-get", "apt-cache", "apt-config", "dpkg-deb") if shutil.which(tool) is None]
    if missing:
        raise MissingPrerequisite(f"installing {source.server} needs {', '.join(missing)} (packages apt and dpkg)")


def _apt_environment(source: PackageSource, work: Path) -> dict[str, str]:
    """Write apt's configuration below `work`; return the environment that makes apt use it and nothing else."""
    for directory in ("lists/partial", "archives/partial"):
        (work / directory).mkdir(parents=True)
    (work / "status").touch()
    (work / "sources.list").write_text(f"deb [signed-by={_KEYS}] {debian_mirror()} {source.suite} main\n")
    (work / "apt.conf").write_text(
        # How to reach the network (proxies) is the machine's knowledge; all else of its configuration stays out. A
        # mirror that is weeks behind will do: the signature is checked, its date need not be.
        _run(["apt-config", "dump", "Acquire"])
        + f"""
Dir::Etc::main "/dev/null";
Dir::Etc::parts "/dev/null";
Dir::Etc::sourcelist "{work}/sources.list";
Dir::Etc::sourceparts "/dev/null";
Dir::Etc::preferences "/dev/null";
Dir::Etc::preferencesparts "/dev/null";
Dir::State "{work}";
Dir::State::status "{work}/status";
Dir::State::lists "{work}/lists";
Dir::Cache "{work}";
Dir::Cache::archives "{work}/archives";
Dir::Log "{work}";
APT::Install-Recommends "false";
APT::Sandbox::User "{pwd.getpwuid(os.geteuid()).pw_name}";
Acquire::Check-Valid-Until "false";
Acquire::Languages "none";
Acquire::IndexTargets::deb::DEP-11::DefaultEnabled "false";
"""
    )
    return {
        **os.environ,
        "APT_CONFIG": str(work / "apt.conf"),
        "LC_ALL": "C.UTF-8",
        "DEBIAN_FRONTEND": "noninteractive",
    }


def debian_mirror() -> str:
    """Return the Debian mirror this machine is configured with; the default one on other distributions."""
    targets = _run(["apt-get", "indextargets", "--format", "$(REPO_URI) $(LABEL)", "Created-By: Packages"])
    for line in targets.splitlines():
        uri, _, label = line.partition(" ")
        if label == "Debian":
            return uri
    return _DEFAULT_MIRROR


def _check_series(source: PackageSource, environment: dict[str, str]) -> None:
    policy = _run(["apt-cache", "policy", source.packages[0]], environment)
    candidate = next((line.split()[-1] for line in policy.splitlines() if "Candidate:" in line), "no package")
    if not candidate.rpartition(":")[2].startswith(source.series):
        raise MissingPrerequisite(
            f"Debian's {source.suite} has {candidate} of {source.packages[0]}, not {source.series}*"
        )


def _apt(source: PackageSource, environment: dict[str, str], *arguments: str) -> None:
    done = subprocess.run(
        ["apt-get", *arguments],
        env=environment,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=_DOWNLOAD_TIMEOUT_S,
        check=False,
    )
    if done.returncode != 0:
        why = f"apt-get {arguments[0]} failed: {' '.join(done.stderr.split())}"
        raise ServerUnavailable(source.server, why, f"Check that {debian_mirror()} is reachable.")


def _run(command: list[str], environment: dict[str, str] | None = None) -> str:
    return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60, check=True).stdout

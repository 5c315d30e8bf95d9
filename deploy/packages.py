"""`python -m deploy.packages`: build the .deb and the .rpm for amd64 and arm64. Needs no privileges.

The directory /opt/primacy has two layers. Python and the locked dependencies change rarely and are kept in `.cache`;
the wheel of this repository is installed on top of a copy.

The build runs on x86-64, and needs no emulator: the Python of the amd64 package installs the wheels and writes the
bytecode for both architectures.
"""

import argparse
import asyncio
import hashlib
import itertools
import os
import shutil
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Literal

import rattler

_ROOT: Final = Path(__file__).resolve().parents[1]
_CACHE: Final = _ROOT / ".cache" / "packages"
_UV: Final = _ROOT / ".tools" / "bin" / "uv"
_PREFIX: Final = "/opt/primacy"
_PYTHON: Final = Path("bin/python3")
_LIBRARY: Final = Path("lib/python3.15")
_GLIBC: Final = "2.28"
"""The oldest C library that the packages run on, as in nfpm.yaml."""

_CONDA_PACKAGES: Final = {
    "python": "3.15.1",
    "bzip2": "1.0.8",
    "libexpat": "2.8.5",
    "libffi": "3.7.0",
    "liblzma": "5.8.3",
    "libmpdec": "4.0.0",
    "libsqlite": "3.54.1",
    "libuuid": "2.42.4",
    "libzlib": "1.3.2",
    "openssl": "3.6.5",
    "zstd": "1.5.7",
}
"""From conda-forge. The other dependencies of its Python, such as Tk and readline, serve modules that nothing uses."""


@dataclass(frozen=True)
class Architecture:
    """A processor architecture, with its names in Debian, in wheels and in conda-forge."""

    name: str
    machine: str
    conda_platform: Literal["linux-64", "linux-aarch64"]
    conda_packages: Mapping[str, str]


_AMD64: Final = Architecture("amd64", "x86_64", "linux-64", _CONDA_PACKAGES)
# SQLite for arm64 is linked with ICU, which needs a newer C++ library than Debian 12 has.
_ICU: Final = {"icu": "78.3", "libstdcxx": "16.2.0", "libgcc": "16.2.0"}
_ARM64: Final = Architecture("arm64", "aarch64", "linux-aarch64", _CONDA_PACKAGES | _ICU)
ARCHITECTURES: Final = {architecture.name: architecture for architecture in (_AMD64, _ARM64)}

_UNUSED: Final = (
    *("compiler_compat", "conda-meta", "include", "man", "share", "ssl", "CACHEDIR.TAG", "*.txt", "**/__pycache__"),
    *("lib/*.a", "lib/libpython*", "lib/cmake", "lib/pkgconfig", f"{_LIBRARY}/config-*"),
    *(f"{_LIBRARY}/{module}" for module in ("ensurepip", "idlelib", "test", "tkinter", "turtledemo")),
    *(f"{_LIBRARY}/lib-dynload/{module}*" for module in ("_curses", "_test", "_tkinter", "readline")),
)


def main() -> None:
    """Build the packages that the arguments name."""
    parser = argparse.ArgumentParser(prog="python -m deploy.packages", description=__doc__)
    parser.add_argument("directory", type=Path, help="receives the packages and the wheels")
    parser.add_argument("--nfpm", type=Path, required=True, help="the program")
    parser.add_argument("--architectures", nargs="+", choices=ARCHITECTURES, default=ARCHITECTURES)
    parser.add_argument("--formats", nargs="+", choices=("deb", "rpm"), default=("deb", "rpm"))
    parser.add_argument("--releases", nargs="+", default=("1",), help="numbers after the version; one package for each")
    parser.add_argument("--compression", default="gzip", help="gzip, xz, zstd, or for a .deb also none")
    options = parser.parse_args()

    os.umask(0o022)
    _CACHE.mkdir(parents=True, exist_ok=True)
    options.directory.mkdir(parents=True, exist_ok=True)
    version = tomllib.loads((_ROOT / "pyproject.toml").read_text())["project"]["version"]
    wheel = _build_wheels(options.directory.resolve(), version)
    # nfpm expands no variables in this field.
    configuration = (_ROOT / "deploy/linux/nfpm.yaml").read_text().replace("COMPRESSION", options.compression)
    for architecture in options.architectures:
        with tempfile.TemporaryDirectory(dir=_CACHE) as scratch:
            stage = Path(scratch)
            _fill_stage(stage, ARCHITECTURES[architecture], wheel)
            (stage / "nfpm.yaml").write_text(configuration)
            for release, package_format in itertools.product(options.releases, options.formats):
                print(f"==> packing release {release} for {architecture} as .{package_format}", flush=True)
                _run(
                    *(options.nfpm.resolve(), "package", "--config", stage / "nfpm.yaml"),
                    *("--packager", package_format, "--target", options.directory.resolve()),
                    variables={"STAGE": str(stage), "VERSION": version, "RELEASE": release, "ARCH": architecture},
                )


def export_dependencies(*options: str) -> str:
    """Return the locked dependencies of the services, as `uv export` prints them with these options."""
    return _run(_UV, "export", "--quiet", "--locked", "--no-dev", *options)


def _fill_stage(stage: Path, architecture: Architecture, wheel: Path) -> None:
    """Write the files that nfpm.yaml expects in $STAGE."""
    prefix, build_python = stage / "primacy", _runtime(_AMD64) / _PYTHON
    _run("cp", "--archive", "--link", _runtime(architecture), prefix)
    _install(build_python, prefix, architecture, wheel)
    _compile(build_python, prefix, *(prefix / _LIBRARY / "site-packages" / name for name in ("primacy", "services")))
    for shell in ("bash", "fish", "zsh"):
        script = _run(sys.executable, "-I", "deploy/linux/primacy", variables={"_PRIMACY_COMPLETE": f"source_{shell}"})
        (stage / f"completion.{shell}").write_text(script)


def _runtime(architecture: Architecture) -> Path:
    """Return a directory with Python and the locked dependencies, made to run at /opt/primacy."""
    requirements = export_dependencies("--no-emit-local", "--no-header")
    digest = hashlib.sha256(requirements.encode() + Path(__file__).read_bytes()).hexdigest()[:12]
    runtime = _CACHE / f"runtime-{architecture.name}-{digest}"
    if not runtime.exists():
        print(f"==> installing Python and the locked dependencies for {architecture.name}", flush=True)
        with tempfile.TemporaryDirectory(dir=_CACHE) as scratch:
            prefix, requirements_file = Path(scratch, "primacy"), Path(scratch, "requirements.txt")
            asyncio.run(_install_python(prefix, architecture))
            build_python = (prefix if architecture is _AMD64 else _runtime(_AMD64)) / _PYTHON
            requirements_file.write_text(requirements)
            _install(build_python, prefix, architecture, "--require-hashes", "--requirements", requirements_file)
            _run("rm", "-rf", *(path for pattern in _UNUSED for path in prefix.glob(pattern)))
            _compile(build_python, prefix, prefix / _LIBRARY)
            prefix.rename(runtime)
    return runtime


async def _install_python(prefix: Path, architecture: Architecture) -> None:
    records = await rattler.solve(
        ["conda-forge"],
        [f"{name}=={version}" for name, version in architecture.conda_packages.items()],
        gateway=rattler.Gateway(cache_dir=_CACHE / "conda-index"),
        platforms=[architecture.conda_platform, "noarch"],
        virtual_packages=[
            rattler.GenericVirtualPackage(rattler.PackageName(name), rattler.Version(version), rattler.BuildString("0"))
            for name, version in (("__unix", "0"), ("__glibc", _GLIBC))
        ],
    )
    records = [record for record in records if record.name.normalized in architecture.conda_packages]
    downloads = prefix.with_name("downloads")
    await rattler.install(
        records,
        prefix,
        cache_dir=downloads,
        alternative_target_prefix=_PREFIX,
        execute_link_scripts=False,
        show_progress=False,
    )
    for licenses in downloads.glob("*/info/licenses"):
        shutil.copytree(licenses, prefix / "licenses" / licenses.parents[1].name)


def _build_wheels(directory: Path, version: str) -> Path:
    """Build both wheels, and return that of the services, which contains the client."""
    print("==> building the wheels", flush=True)
    for project in (".", "clients/python"):
        _run(_UV, "build", "--quiet", "--wheel", "--out-dir", directory, project)
    return directory / f"primacy-{version}-py3-none-any.whl"


def _install(build_python: Path, prefix: Path, architecture: Architecture, *requirements: str | Path) -> None:
    platform = f"{architecture.machine}-manylinux_{_GLIBC.replace('.', '_')}"
    _run(
        *(
            _UV,
            "pip",
            "install",
            "--quiet",
            "--python",
            build_python,
            "--prefix",
            prefix,
            "--python-platform",
            platform,
        ),
        *("--no-deps", "--link-mode=copy", "--only-binary=:all:", *requirements),
    )
    python = prefix / _PYTHON
    for program in (prefix / "bin").iterdir():  # The first lines of scripts contain the path of this build.
        if program.name not in (python.name, python.resolve().name):
            program.unlink()


def _compile(build_python: Path, prefix: Path, *directories: Path) -> None:
    """Write bytecode: the services cannot, and would compile their modules at every start."""
    options = ("-q", "--invalidation-mode=checked-hash", "-s", prefix, "-p", _PREFIX)
    _run(build_python, "-I", "-B", "-m", "compileall", *options, *directories)


def _run(*command: str | Path, variables: Mapping[str, str] | None = None) -> str:
    """Return the output of a command in the repository's root; its errors go to the terminal."""
    environment = {**os.environ, **(variables or {})}
    return subprocess.run(command, cwd=_ROOT, env=environment, stdout=subprocess.PIPE, text=True, check=True).stdout  # noqa: S603


if __name__ == "__main__":
    main()

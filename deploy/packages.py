"""`python -m deploy.packages`: build the .deb and the .rpm for x86-64. Needs no privileges.

The directory /opt/primacy has two layers. Python and the locked dependencies change rarely and are kept in `.cache`;
the wheel of this repository is installed on top of a copy.
"""

from __future__ import annotations

import argparse
import asyncio
import hashlib
import os
import shutil
import subprocess
import tempfile
import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import rattler

_ROOT: Final = Path(__file__).resolve().parents[1]
_CACHE: Final = _ROOT / ".cache" / "packages"
_UV: Final = _ROOT / ".tools" / "bin" / "uv"
_PREFIX: Final = "/opt/primacy"
_PYTHON: Final = Path("bin/python3")
_LIBRARY: Final = Path("lib/python3.11")
_GLIBC: Final = "2.28"
"""The oldest C library that the packages run on, as in nfpm.yaml."""

CONDA_PACKAGES: Final = {
    "python": "3.11.17",
    "bzip2": "1.0.8",
    "libexpat": "2.8.5",
    "libffi": "3.7.0",
    "liblzma": "5.8.3",
    "libsqlite": "3.54.1",
    "libuuid": "2.42.4",
    "libzlib": "1.3.2",
    "openssl": "3.6.5",
}
"""From conda-forge. The other dependencies of its Python, such as Tk and readline, serve modules that nothing uses."""

_UNUSED: Final = (
    *("compiler_compat", "conda-meta", "include", "man", "share", "ssl", "CACHEDIR.TAG", "*.txt", "**/__pycache__"),
    *("lib/*.a", "lib/cmake", "lib/pkgconfig", f"{_LIBRARY}/config-*"),
    *(f"{_LIBRARY}/{module}" for module in ("ensurepip", "idlelib", "lib2to3", "test", "tkinter", "turtledemo")),
    *(f"{_LIBRARY}/lib-dynload/{module}*" for module in ("_crypt", "_curses", "_test", "_tkinter", "nis", "readline")),
)


def main() -> None:
    """Build the packages that the arguments name."""
    parser = argparse.ArgumentParser(prog="python -m deploy.packages", description=__doc__)
    parser.add_argument("directory", type=Path, help="receives the packages and the wheels")
    parser.add_argument("--nfpm", type=Path, required=True, help="the program")
    parser.add_argument("--formats", nargs="+", choices=("deb", "rpm"), default=("deb", "rpm"))
    parser.add_argument("--releases", nargs="+", default=("1",), help="numbers after the version; one package for each")
    parser.add_argument("--compression", default="gzip", help="gzip, xz, zstd, or for a .deb also none")
    options = parser.parse_args()

    os.umask(0o022)
    _CACHE.mkdir(parents=True, exist_ok=True)
    options.directory.mkdir(parents=True, exist_ok=True)
    version = tomllib.loads((_ROOT / "pyproject.toml").read_text())["project"]["version"]
    with tempfile.TemporaryDirectory(dir=_CACHE) as scratch:
        stage = Path(scratch)
        prefix = stage / "primacy"
        _run("cp", "--archive", "--link", _runtime(), prefix)
        _install(prefix, _build_wheels(options.directory.resolve(), version))
        _compile(prefix, prefix / _LIBRARY / "site-packages/primacy", prefix / _LIBRARY / "site-packages/services")
        _write_completions(prefix, stage)
        # nfpm expands no variables in this field.
        configuration = (_ROOT / "deploy/linux/nfpm.yaml").read_text().replace("COMPRESSION", options.compression)
        (stage / "nfpm.yaml").write_text(configuration)
        for release in options.releases:
            for package_format in options.formats:
                print(f"==> packing release {release} as .{package_format}", flush=True)
                _run(
                    *(options.nfpm.resolve(), "package", "--config", stage / "nfpm.yaml"),
                    *("--packager", package_format, "--target", options.directory.resolve()),
                    variables={"STAGE": str(stage), "VERSION": version, "RELEASE": release},
                )


def export_dependencies(*options: str) -> str:
    """Return the locked dependencies of the services, as `uv export` prints them with these options."""
    return _run(_UV, "export", "--quiet", "--locked", "--no-dev", *options)


def _runtime() -> Path:
    """Return a directory with Python and the locked dependencies, made to run at /opt/primacy."""
    requirements = export_dependencies("--no-emit-local", "--no-header")
    runtime = _CACHE / f"runtime-{hashlib.sha256(requirements.encode() + Path(__file__).read_bytes()).hexdigest()[:12]}"
    if not runtime.exists():
        print("==> installing Python and the locked dependencies", flush=True)
        with tempfile.TemporaryDirectory(dir=_CACHE) as scratch:
            prefix, requirements_file = Path(scratch, "primacy"), Path(scratch, "requirements.txt")
            asyncio.run(_install_python(prefix))
            requirements_file.write_text(requirements)
            _install(prefix, "--require-hashes", "--requirements", requirements_file)
            _run("rm", "-rf", *(path for pattern in _UNUSED for path in prefix.glob(pattern)))
            _compile(prefix, prefix / _LIBRARY)
            prefix.rename(runtime)
    return runtime


async def _install_python(prefix: Path) -> None:
    records = await rattler.solve(
        ["conda-forge"],
        [f"{name}=={version}" for name, version in CONDA_PACKAGES.items()],
        gateway=rattler.Gateway(cache_dir=_CACHE / "conda-index"),
        platforms=["linux-64", "noarch"],
        virtual_packages=[
            rattler.GenericVirtualPackage(rattler.PackageName(name), rattler.Version(version), rattler.BuildString("0"))
            for name, version in (("__unix", "0"), ("__glibc", _GLIBC))
        ],
    )
    records = [record for record in records if record.name.normalized in CONDA_PACKAGES]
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


def _install(prefix: Path, *requirements: str | Path) -> None:
    python = prefix / _PYTHON
    _run(
        *(_UV, "pip", "install", "--quiet", "--python", python, "--no-deps", "--link-mode=copy", "--only-binary=:all:"),
        *(f"--python-platform=x86_64-manylinux_{_GLIBC.replace('.', '_')}", *requirements),
    )
    for program in (prefix / "bin").iterdir():  # The first lines of scripts contain the path of this build.
        if program.name not in (python.name, python.resolve().name):
            program.unlink()


def _compile(prefix: Path, *directories: Path) -> None:
    """Write bytecode: the services cannot, and would compile their modules at every start."""
    options = ("-q", "--invalidation-mode=checked-hash", "-s", prefix, "-p", _PREFIX)
    _run(prefix / _PYTHON, "-I", "-B", "-m", "compileall", *options, *directories)


def _write_completions(prefix: Path, stage: Path) -> None:
    for shell in ("bash", "fish", "zsh"):
        script = _run(
            *(prefix / _PYTHON, "-I", "-B", _ROOT / "deploy/linux/primacy"),
            variables={"_PRIMACY_COMPLETE": f"source_{shell}"},
        )
        (stage / f"completion.{shell}").write_text(script)


def _run(*command: str | Path, variables: Mapping[str, str] | None = None) -> str:
    """Return the output of a command in the repository's root; its errors go to the terminal."""
    environment = {**os.environ, **(variables or {})}
    return subprocess.run(command, cwd=_ROOT, env=environment, stdout=subprocess.PIPE, text=True, check=True).stdout  # noqa: S603


if __name__ == "__main__":
    main()

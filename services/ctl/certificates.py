"""A private certificate authority as PEM files in a directory."""

import re
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import Annotated, Final

import typer

from services.ctl.failure import CtlError, Exit, usage_errors
from services.shared.runtime.clock import wall_now
lazy from services.shared.runtime.private_files import create_private, replace_file
lazy from services.shared.runtime.security.certificates import Signer, key_pem, new_key
lazy from services.shared.runtime.security.roles import Grant


@dataclass(frozen=True, slots=True)
class Certificate:
    """Paths of a certificate, its key and the CA certificate, PEM."""

    cert: Path
    key: Path
    ca: Path


class Authority:
    """Signs certificates. Its directory has `ca.pem`, `ca.key`, and `NAME.pem`, `NAME.key` for each name."""

    def __init__(self, directory: Path) -> None:
        """Load the authority from a directory; raise `OSError` if there is none."""
        self.directory = directory
        self._signer = Signer.load(directory / "ca.pem", directory / "ca.key")

    @classmethod
    def create(cls, directory: Path) -> Authority:
        """Create an authority, or raise `FileExistsError`: replacing one would invalidate its certificates."""
        directory.mkdir(parents=True, exist_ok=True, mode=0o700)
        key = new_key()
        with create_private(directory / "ca.key") as file:
            file.write(key_pem(key))
        (directory / "ca.pem").write_bytes(Signer.root_certificate(key, wall_now()))
        return cls(directory)

    def issue(self, name: str, hosts: Iterable[str], valid_for: timedelta, grant: Grant | None = None) -> Certificate:
        """Write a new key and its certificate, as in `Signer.sign`, in place of those of this name; raise `OSError`."""
        key = new_key()
        files = Certificate(self.directory / f"{name}.pem", self.directory / f"{name}.key", self.directory / "ca.pem")
        replace_file(files.key, key_pem(key))
        replace_file(files.cert, self._signer.sign(name, key.public_key(), wall_now(), valid_for, hosts, grant))
        return files


HERE: Final = Path("certs")
_NAME: Final = re.compile(r"\w[\w.@-]*", re.ASCII)

DirectoryOption = Annotated[
    Path, typer.Option("--directory", "-d", file_okay=False, callback=Path.absolute, help="Directory of the files.")
]
RoleOption = Annotated[
    str, typer.Option(help="viewer, operator, operator@PATTERN (only for clusters whose alias matches) or admin.")
]


def check_name(name: str) -> None:
    """Raise `CtlError` unless a name is valid in a certificate and as a file name."""
    if not _NAME.fullmatch(name) or name == "ca":
        raise CtlError(f"{name!r} cannot be a name: letters, digits and ._@- only", Exit.USAGE)


def parse_grant(role: str) -> Grant:
    """Return the role of a person or a program; raise `CtlError` if there is no such role."""
    with usage_errors():
        return Grant.of_person(role)


def unusable(directory: Path, error: OSError) -> CtlError:
    """Return the error for files that cannot be read or written."""
    return CtlError(f"{error.filename or directory}: {error.strerror}", Exit.REFUSED)

"""`primacy node backup`: an archive from which a node can be restored after all nodes were lost."""

from __future__ import annotations

import contextlib
import io
import os
import sqlite3
import tarfile
import tempfile
from pathlib import Path
from typing import Annotated, Final, TypedDict

import typer

from services.ctl.commands.consensus import run_rescue
from services.ctl.encrypted_keys import SUFFIX, PassphraseOption, encrypt, has_private_key, read_passphrase
from services.ctl.failure import CtlError, Exit
from services.ctl.session import Output, command
from services.ctl.settings import CtlSettings
from services.ctl.text import good, line
from services.shared.runtime.config.settings import load_settings
from services.shared.runtime.config.values import config_path

_LOCAL_STORES: Final = ("discovery.db", "analysis.db")
"""Policies and names belong to cluster ids, and only discovery knows the id of a cluster whose primary has changed."""


class Backup(TypedDict):
    file: str
    keys: list[str]
    keys_included: bool


@command()
def backup(
    output: Output[Backup],
    file: Annotated[Path, typer.Argument(metavar="FILE", help="The new tar archive; must not exist.")],
    passphrase_file: PassphraseOption = None,
) -> None:
    """Save the configuration, the certificates and the stores of this node, while it runs.

    Run it as root on any node. The archive contains the MySQL passwords. Private keys are left out, or encrypted with
    --passphrase-file. To restore it after all nodes were lost, unpack it, and run `primacy node restore-keys` and
    `primacy node force-new-group`.
    """
    passphrase = "" if passphrase_file is None else read_passphrase(passphrase_file)
    config_file = config_path(os.environ)
    if config_file is None:
        raise CtlError("this host has no readable primacy.toml: run this as root on a node", Exit.REFUSED)
    data_dir = load_settings(CtlSettings, os.environ).data_dir.absolute()
    try:
        with tempfile.TemporaryDirectory(dir=file.parent, prefix=".primacy-") as scratch:
            archive, keys = _write_archive(Path(scratch), config_file.absolute().parent, data_dir, passphrase)
            file.touch(exist_ok=False)  # An earlier backup is never replaced.
            archive.replace(file)
    except (OSError, sqlite3.Error) as error:
        raise CtlError(f"no backup was written to {file}: {error}", Exit.REFUSED) from None
    lines = [line(good("Wrote"), f" {file}. Keep it on another host, and secret.")]
    if keys and not passphrase:
        lines.append(line("It lacks the private keys: without --passphrase-file, a restore needs new certificates."))
    output.show(lines, {"file": str(file), "keys": list(map(str, keys)), "keys_included": bool(passphrase)})


def _add_files(archive: tarfile.TarFile, directory: Path, passphrase: str) -> list[Path]:
    """Add a directory, with its private keys encrypted or, without a passphrase, left out; return those."""
    keys = []
    for path in (directory, *sorted(directory.rglob("*"))):
        if path.is_relative_to(Path(str(archive.name)).parent):
            continue  # The archive itself is being written below this directory.
        is_regular = path.is_file() and not path.is_symlink()
        if is_regular and passphrase and path.read_bytes().strip() == passphrase.strip().encode():
            continue  # The file of the passphrase, or a copy of it.
        if not is_regular or not has_private_key(path):
            archive.add(path, recursive=False)
            continue
        keys.append(path)
        if passphrase:
            entry, content = archive.gettarinfo(path, f"{path}{SUFFIX}"), encrypt(path.read_bytes(), passphrase)
            entry.type, entry.linkname, entry.size = tarfile.REGTYPE, "", len(content)  # It may be a hard link.
            archive.addfile(entry, io.BytesIO(content))
    return keys


def _write_archive(scratch: Path, config_dir: Path, data_dir: Path, passphrase: str) -> tuple[Path, list[Path]]:
    """Return a durable, private archive in `scratch`, and the files with private keys.

    It has the paths, owners and modes of the originals.
    """
    run_rescue("backup", "--to", str(scratch / "consensus.db"), quiet=True)
    for name in _LOCAL_STORES:
        if (data_dir / name).exists():
            with (
                contextlib.closing(sqlite3.connect(f"{(data_dir / name).as_uri()}?mode=ro", uri=True)) as store,
                contextlib.closing(sqlite3.connect(scratch / name)) as copy,
            ):
                store.backup(copy)
    path = scratch / "archive"
    path.touch(mode=0o600)
    with path.open("wb") as stream:
        with tarfile.open(fileobj=stream, mode="w") as archive:
            keys = _add_files(archive, config_dir, passphrase)
            archive.add(data_dir, recursive=False)
            if (data_dir / "tls").exists():
                keys += _add_files(archive, data_dir / "tls", passphrase)
            owner = archive.gettarinfo(data_dir)
            for copy_file in sorted(scratch.glob("*.db")):
                entry = archive.gettarinfo(copy_file, str(data_dir / copy_file.name))
                entry.mode, entry.uid, entry.gid = 0o600, owner.uid, owner.gid
                entry.uname, entry.gname = owner.uname, owner.gname
                with copy_file.open("rb") as content:
                    archive.addfile(entry, content)
        stream.flush()
        os.fsync(stream.fileno())
    return path, keys

"""`primacy node backup`: an archive from which a node can be restored after all nodes were lost."""

import contextlib
import io
import os
import shutil
import sqlite3
import tarfile
import tempfile
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Final, TypedDict

import typer

from services.ctl.backup_secrets import NOTICE_FILE, is_certificate, notice_text, without_secrets
from services.ctl.command import Output, command
from services.ctl.commands.store import run_rescue
from services.ctl.encrypted_keys import SUFFIX, PassphraseOption, encryptor, has_private_key, read_passphrase
from services.ctl.failure import CtlError, Exit
from services.ctl.settings import CtlSettings
from services.ctl.text import good, line
from services.shared.runtime.config.settings import load_settings
from services.shared.runtime.config.sources import drop_in_files
from services.shared.runtime.config.values import OBSERVATIONS_FILE, config_path
from services.shared.runtime.private_files import sync_path

_LOCAL_STORES: Final = ("discovery.db", "analysis.db")
"""Policies and names belong to cluster ids, and only discovery knows the id of a cluster whose primary has changed."""


class Backup(TypedDict):
    """`keys` and `other_secrets` are encrypted if `keys_included`, and otherwise left out."""

    file: str
    keys: list[str]
    other_secrets: list[str]
    keys_included: bool


@command()
def backup(
    output: Output[Backup],
    file: Annotated[Path, typer.Argument(metavar="FILE", help="The new tar archive; must not exist.")],
    passphrase_file: PassphraseOption = None,
) -> None:
    """Save the configuration, the certificates and the stores of this node, while it runs.

    Run it as root on any node. Passwords, private keys and secret settings are encrypted with --passphrase-file, and
    otherwise left out. To restore it after all nodes were lost, unpack it, and run `primacy node restore-keys` and
    `primacy node force-new-group`.
    """
    passphrase = "" if passphrase_file is None else read_passphrase(passphrase_file)
    config_file = config_path(os.environ)
    if config_file is None:
        raise CtlError("this host has no readable primacy.toml: run this as root on a node", Exit.REFUSED)
    data_dir = load_settings(CtlSettings, os.environ).data_dir.absolute()
    try:
        with tempfile.TemporaryDirectory(dir=file.parent, prefix=".primacy-") as scratch:
            archive, secrets = _write_archive(Path(scratch).absolute(), config_file.absolute(), data_dir, passphrase)
            file.touch(exist_ok=False)  # An earlier backup is never replaced.
            archive.replace(file)
        sync_path(file.parent)
    except (OSError, ValueError, sqlite3.Error) as error:
        raise CtlError(f"no backup was written to {file}: {error}", Exit.REFUSED) from None
    lines = [line(good("Wrote"), f" {file}. Keep it on another host, and secret.")]
    if secrets.others and not passphrase:
        lines.append(line(f"It lacks these, which may be secret: {', '.join(secrets.others)}."))
    if secrets.keys and not passphrase:
        lines.append(line("It lacks the private keys: without --passphrase-file, a restore needs new certificates."))
    output.show(
        lines,
        {"file": str(file), "keys": secrets.keys, "other_secrets": secrets.others, "keys_included": bool(passphrase)},
    )


@dataclass(slots=True)
class _Secrets:
    """What an archive has only in encrypted form, or lacks.

    Attributes:
        others: Further files, and settings as `FILE: KEY`.
    """

    keys: list[str] = field(default_factory=list)
    others: list[str] = field(default_factory=list)


def _add_files(archive: tarfile.TarFile, paths: Iterable[Path], config_file: Path, passphrase: str) -> _Secrets:
    """Add files and directories, with their secrets encrypted or, without a passphrase, left out."""
    secrets, configuration = _Secrets(), {config_file, *drop_in_files(config_file)}
    encrypt = encryptor(passphrase) if passphrase else None

    def add(like: Path, name: Path, content: bytes) -> None:
        entry = archive.gettarinfo(like, str(name))
        entry.type, entry.linkname, entry.size = tarfile.REGTYPE, "", len(content)  # It may be a hard link.
        archive.addfile(entry, io.BytesIO(content))

    for path in paths:
        if not path.is_file() or path.is_symlink():
            archive.add(path, recursive=False)
            continue
        content = path.read_bytes()
        if passphrase and content.strip() == passphrase.strip().encode():
            continue  # The file of the passphrase, or a copy of it.
        if is_certificate(path, content):
            add(path, path, content)
            continue
        if path in configuration:  # A restore needs the rest of it, also if the passphrase is lost.
            public, settings = without_secrets(content)
            add(path, path, public)
            secrets.others += (f"{path}: {key}" for key in settings)
        else:
            (secrets.keys if has_private_key(path) else secrets.others).append(str(path))
        if encrypt is not None:
            add(path, Path(f"{path}{SUFFIX}"), encrypt(content))
    # The keys of the group's own authority are created again.
    missing = [*secrets.others, *(key for key in secrets.keys if Path(key).is_relative_to(config_file.parent))]
    if missing:
        add(config_file.resolve(), config_file.with_name(NOTICE_FILE), notice_text(missing).encode())
    return secrets


def _list_files(config_dir: Path, data_dir: Path, scratch: Path) -> list[Path]:
    """Return the paths of the configuration and of the certificates, each directory before its content."""
    paths = {data_dir}
    for directory in filter(Path.exists, (config_dir, data_dir / "tls")):
        paths |= {directory, *directory.rglob("*")}
    # The data directory may be below that of the configuration, and so may the archive that is being written.
    live_stores = {*data_dir.glob("*.db*"), *data_dir.glob("consensus*"), data_dir / OBSERVATIONS_FILE}
    return sorted(path for path in paths - live_stores - {config_dir / NOTICE_FILE} if not path.is_relative_to(scratch))


def _write_archive(scratch: Path, config_file: Path, data_dir: Path, passphrase: str) -> tuple[Path, _Secrets]:
    """Return a durable, private archive in `scratch`, with the paths, owners and modes of the originals."""
    run_rescue("backup", "--to", str(scratch / "consensus.db"), quiet=True)
    for name in _LOCAL_STORES:
        if (data_dir / name).exists():
            with (
                contextlib.closing(sqlite3.connect(f"{(data_dir / name).as_uri()}?mode=ro", uri=True)) as store,
                contextlib.closing(sqlite3.connect(scratch / name)) as copy,
            ):
                store.backup(copy)
    with contextlib.suppress(FileNotFoundError):
        shutil.copyfile(data_dir / OBSERVATIONS_FILE, scratch / OBSERVATIONS_FILE)
    path = scratch / "archive"
    path.touch(mode=0o600)
    with path.open("wb") as stream:
        with tarfile.open(fileobj=stream, mode="w") as archive:
            secrets = _add_files(archive, _list_files(config_file.parent, data_dir, scratch), config_file, passphrase)
            owner = archive.gettarinfo(data_dir)
            for copy_file in sorted((*scratch.glob("*.db"), *scratch.glob(OBSERVATIONS_FILE))):
                entry = archive.gettarinfo(copy_file, str(data_dir / copy_file.name))
                entry.mode, entry.uid, entry.gid = 0o600, owner.uid, owner.gid
                entry.uname, entry.gname = owner.uname, owner.gname
                with copy_file.open("rb") as content:
                    archive.addfile(entry, content)
        stream.flush()
        os.fsync(stream.fileno())
    return path, secrets

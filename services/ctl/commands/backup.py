"""`primacy backup`: an archive from which a node can be restored after all nodes were lost."""

from __future__ import annotations

import contextlib
import os
import sqlite3
import tarfile
import tempfile
from pathlib import Path
from typing import Annotated, Final

import typer

from services.ctl.commands.consensus import run_rescue
from services.ctl.failure import CtlError, Exit
from services.ctl.output import OutputFormat
from services.ctl.session import OutputOption, show
from services.ctl.settings import CtlSettings
from services.ctl.text import good, line
from services.shared.runtime.settings import load_settings
from services.shared.runtime.values import config_path

_LOCAL_STORES: Final = ("discovery.db", "analysis.db")
"""Policies and names belong to cluster ids, and only discovery knows the id of a cluster whose primary has changed."""


def backup(
    file: Annotated[Path, typer.Argument(metavar="FILE", help="The new tar archive; must not exist.")],
    output: OutputOption = OutputFormat.TEXT,
) -> None:
    """Save the configuration, the keys and the stores of this node, while it runs.

    Run it as root on any node. The archive contains the MySQL passwords. To restore it after all nodes were lost,
    unpack it, and run `primacy consensus recover`.
    """
    config_file = config_path(os.environ)
    if config_file is None:
        raise CtlError("this host has no readable primacy.toml: run this as root on a node", Exit.REFUSED)
    data_dir = load_settings(CtlSettings, os.environ).data_dir.absolute()
    try:
        with tempfile.TemporaryDirectory(dir=file.parent, prefix=".primacy-") as scratch:
            archive = _write_archive(Path(scratch), config_file.absolute().parent, data_dir)
            file.touch(exist_ok=False)  # An earlier backup is never replaced.
            archive.replace(file)
    except (OSError, sqlite3.Error) as error:
        raise CtlError(f"no backup was written to {file}: {error}", Exit.REFUSED) from None
    show(output, [line(good("Wrote"), f" {file}. Keep it on another host, and secret.")], {"file": str(file)})


def _write_archive(scratch: Path, config_dir: Path, data_dir: Path) -> Path:
    """Return a durable, private archive in `scratch`, with the paths, owners and modes of the originals."""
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
            archive.add(config_dir)
            archive.add(data_dir, recursive=False)
            if (data_dir / "tls").exists():
                archive.add(data_dir / "tls")
            owner = archive.gettarinfo(data_dir)
            for copy_file in sorted(scratch.glob("*.db")):
                entry = archive.gettarinfo(copy_file, str(data_dir / copy_file.name))
                entry.mode, entry.uid, entry.gid = 0o600, owner.uid, owner.gid
                entry.uname, entry.gname = owner.uname, owner.gname
                with copy_file.open("rb") as content:
                    archive.addfile(entry, content)
        stream.flush()
        os.fsync(stream.fileno())
    return path

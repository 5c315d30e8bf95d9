"""What a backup may have in the clear: certificates, and the configuration without its secrets.

Every other file counts as secret. Beside the password files, a hook's script or an editor's copy may have one too.
"""

import re
import tomllib
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import tomlkit

from services.ctl.configuration import SETTINGS

NOTICE_FILE: Final = "LEFT-OUT.txt"
"""Beside `primacy.toml` in an archive: what a restore without the passphrase lacks, and what to do."""
_LEFT_OUT: Final = {"left_out_of_backup": True}
"""No setting accepts this value. Without the key, a node would start without its hooks, or with an empty store."""
_SECRET_NAMES: Final = frozenset(key.rpartition(".")[2] for key, field in SETTINGS.items() if not field.repr)
_URL_WITH_LOGIN: Final = re.compile(r"://[^/\s]*:\S*@")


def is_certificate(file: Path, content: bytes) -> bool:
    """Return whether a file has only certificates or public keys."""
    labels = set(re.findall(rb"-----BEGIN ([^-]+)-----", content))
    return file.suffix in (".pem", ".crt", ".cer") and bool(labels) and labels <= {b"CERTIFICATE", b"PUBLIC KEY"}


def without_secrets(config: bytes) -> tuple[bytes, list[str]]:
    """Return TOML without its secret values and its comments, and the keys of those values; raise `ValueError`."""
    keys = []

    def redacted(key: str, value: Any) -> Any:
        name = key.rpartition(".")[2]
        is_secret = name in _SECRET_NAMES and value and not (name == "store_url" and str(value).startswith("sqlite:"))
        if isinstance(value, dict) and not is_secret:
            return {inner: redacted(f"{key}.{inner}".lstrip("."), item) for inner, item in value.items()}
        if is_secret or _URL_WITH_LOGIN.search(str(value)):
            keys.append(key)
            return _LEFT_OUT
        return value

    return tomlkit.dumps(redacted("", tomllib.loads(config.decode("utf-8-sig")))).encode(), keys


def notice_text(left_out: Sequence[str]) -> str:
    """Return the content of `NOTICE_FILE` for the files and settings that an archive does not have in the clear."""
    lines = (
        "Without its passphrase, the backup lacks these files and settings. Put back those that you need:",
        *(f"  {name}" for name in left_out),
        "`primacy node config check` lists those without which the node does not start.",
        "If a MySQL password is lost, write a new one to its file, and run this for the primary of each cluster:",
        "  primacy access accounts set-password USER --password-file FILE --retain-current | mysql",
    )
    return "".join(f"{line}\n" for line in lines)

"""Checks the files that this node needs: the programs of its hooks, and its certificates."""

from __future__ import annotations

import re
import shutil
from collections.abc import Iterator
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from primacy.analysis.v1.analysis_pb2 import Condition

from services.recovery.core.model.hooks import Hooks, RunProgram
from services.recovery.health import group

_INTERPRETER: Final = re.compile(r"#! *(?:/usr/bin/env +(?=\w))?([^ \t\n\0]+)")
"""As for the kernel, the carriage return of a file with Windows line endings is a part of the name."""


def hook_problems(node: str, hooks: Hooks) -> Iterator[Condition]:
    """Yield a problem for each hook whose program cannot be started. No hook is called."""
    for hook in hooks.hooks:
        match hook.action:
            case RunProgram((program, *_), environment) if "{" not in program:  # A placeholder has no value yet.
                if missing := _missing_program(program, environment.get("PATH")):
                    evidence = f"{missing}, the program of hook {hook.subject}, is missing or not executable on {node}"
                    yield group.report_not_ready("hook-missing", evidence, "install it, or remove the hook")
            case _:
                pass


def _missing_program(program: str, path: str | None) -> str:
    """Return a program, or the interpreter in its first line, if that cannot be started; otherwise empty."""
    if (file := shutil.which(program, path=path)) is None:
        return program
    with suppress(OSError), Path(file).open("rb") as script:
        if match := _INTERPRETER.match(script.readline(256).decode(errors="replace")):
            return "" if shutil.which(match[1], path=path) else repr(match[1])
    return ""


def expiry_times(chain_file: Path, authorities_file: Path) -> dict[str, datetime | None]:
    """Return when a certificate chain and its authority expire, by file; None: the file cannot be read.

    A bundle may keep authorities that are no longer used, so the one that issued the chain counts.
    """
    chain, authorities = _certificates(chain_file), _certificates(authorities_file)
    issuers = []
    for authority in authorities if chain else ():
        with suppress(ValueError, TypeError, InvalidSignature):
            chain[-1].verify_directly_issued_by(authority)
            issuers.append(authority)
    return {
        str(chain_file): min((certificate.not_valid_after_utc for certificate in chain), default=None),
        str(authorities_file): max((issuer.not_valid_after_utc for issuer in issuers or authorities), default=None),
    }


def _certificates(file: Path) -> list[x509.Certificate]:
    try:
        return x509.load_pem_x509_certificates(file.read_bytes())
    except OSError, ValueError:
        return []

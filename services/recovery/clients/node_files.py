"""Checks the files that this node needs: the programs of its hooks, and its certificates."""

from collections.abc import Iterator
from contextlib import suppress
from datetime import datetime
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from primacy.analysis.v1.analysis_pb2 import Condition

from services.recovery.core.model.hooks import Hooks, RunProgram
from services.recovery.health import group
from services.shared.runtime.programs import find_missing_program


def hook_problems(node: str, hooks: Hooks) -> Iterator[Condition]:
    """Yield a problem for each hook whose program cannot be started. No hook is called."""
    for hook in hooks.hooks:
        match hook.action:
            case RunProgram(argv, environment):
                if missing := find_missing_program(argv, environment.get("PATH")):
                    evidence = f"{missing}, the program of hook {hook.subject}, is missing or not executable on {node}"
                    yield group.report_not_ready("hook-missing", evidence, "install it, or remove the hook")
            case _:
                pass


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

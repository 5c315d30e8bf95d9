"""Errors for the user: one line, and an exit code for scripts."""

import contextlib
import enum
from collections.abc import Iterator, Sequence
from typing import Final


class Exit(enum.IntEnum):
    """Exit codes of `primacy`; their meaning never changes."""

    OK = 0
    REFUSED = 1
    USAGE = 2
    NOT_FOUND = 3
    UNAVAILABLE = 4
    WRONG = 5
    INTERNAL = 70
    INTERRUPTED = 130


EXIT_CODES: Final = (
    "Exit codes: 0 done; 1 refused or failed; 2 invalid usage or argument; 3 not found; "
    "4 no service responded in time, or only a node without a quorum; "
    "5 there are problems (findings, status, a partial success); "
    "70 internal error; 130 interrupted."
)


class CtlError(Exception):
    """A command cannot continue; `reason` is that of a service's refusal, else empty."""

    def __init__(
        self, message: str, exit_code: Exit, reason: str = "", violations: Sequence[tuple[str, str]] = ()
    ) -> None:
        super().__init__(message)
        self.violations = violations
        self.reason = reason
        self.exit_code = exit_code


@contextlib.contextmanager
def usage_errors(prefix: str = "") -> Iterator[None]:
    """Turn the `ValueError` of a parser into an error about an argument."""
    try:
        yield
    except ValueError as error:
        raise CtlError(f"{prefix}{error}", Exit.USAGE) from None


@contextlib.contextmanager
def file_errors() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        remedy = "; run this as root" if isinstance(error, PermissionError) else ""
        raise CtlError(f"{error.filename}: {error.strerror}{remedy}", Exit.REFUSED) from None
    except ValueError as error:
        raise CtlError(str(error), Exit.REFUSED) from None

"""Questions to a person at a terminal."""

import signal
import sys

import typer

from services.ctl.failure import CtlError, Exit
from services.ctl.output import OutputFormat


def can_ask(output: OutputFormat) -> bool:
    return output is OutputFormat.TEXT and sys.stdin.isatty() and sys.stderr.isatty()


def confirm(question: str, *, default: bool = False) -> bool:
    """Return the answer to a question that precedes all changes; raise `CtlError` at Ctrl-C or the end of the input."""
    # The handler of asyncio only cancels the task, which would keep waiting for the answer.
    handler = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        return typer.confirm(question, default=default, err=True)
    except typer.Abort:
        raise CtlError("nothing was changed", Exit.REFUSED) from None
    finally:
        signal.signal(signal.SIGINT, handler)


def require_consent(question: str) -> None:
    """Raise `CtlError` unless the person agrees."""
    if not confirm(question):
        raise CtlError("nothing was changed", Exit.REFUSED)

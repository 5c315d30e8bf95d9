"""Entry point of `primacy`: runs one command. Every failure is one line and an exit code, never a traceback."""

import gc
import os
import sys
from collections.abc import Sequence
lazy import signal
lazy import traceback

from services.shared.runtime.config.values import ALL_SERVICES, config_path

# Lazy: each command only imports what it needs.
lazy from services.ctl.app import app, overview
lazy from services.ctl.failure import CtlError, Exit
lazy from services.ctl.health_check import probe

_SETTINGS = "PRIMACY_CTL_"
_INTERRUPTED = 130


def main() -> None:
    """Run the command in the arguments of this process, and exit with its code."""
    gc.set_threshold(200_000)  # Imports leave no garbage, and collections during them take a tenth of a command's time.
    try:
        code = run(sys.argv[1:])
    except KeyboardInterrupt:  # Ctrl-C while the command was being imported.
        code = _INTERRUPTED
    if code == _INTERRUPTED:
        signal.signal(signal.SIGINT, signal.SIG_IGN)  # A second Ctrl-C would only interrupt the cleanup.
    gc.freeze()  # The last collection would visit every module.
    sys.exit(code)


def run(arguments: Sequence[str]) -> int:
    """Run a command and return its exit code."""
    if _is_plain_probe(arguments):
        return probe(arguments[2])
    return _run_command(arguments)


def _is_plain_probe(arguments: Sequence[str]) -> bool:
    """Return whether this is plain `node health HOST:PORT`, which containers run every few seconds."""
    if len(arguments) != 3 or tuple(arguments[:2]) != ("node", "health") or config_path(os.environ) is not None:
        return False
    if any(name.startswith((_SETTINGS, f"{ALL_SERVICES}TLS_")) for name in os.environ):
        return False
    host, _, port = arguments[2].rpartition(":")
    return bool(host) and port.isdigit()


def _run_command(arguments: Sequence[str]) -> int:

    if list(arguments[:1]) == ["help"]:
        arguments = [*arguments[1:], "--help"]
    if list(arguments[:1]) == ["version"]:
        arguments = ["--version", *arguments[1:]]
    if list(arguments) in (["--help"], ["-h"]):
        sys.stdout.write(overview())
        return 0
    try:
        app(args=list(arguments), prog_name="primacy")
    except SystemExit as done:
        return done.code if isinstance(done.code, int) else Exit.OK
    except CtlError as error:
        return _print_error(str(error), error.exit_code)
    except BrokenPipeError:
        # The reader of the output has closed the pipe (`| head`): discard what is still buffered.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return Exit.OK
    except Exception as error:  # noqa: BLE001  the last line of defence
        if os.environ.get(f"{_SETTINGS}LOG_LEVEL", "").upper() == "DEBUG":
            traceback.print_exc()
        return _print_error(
            f"internal error: {type(error).__name__}; PRIMACY_CTL_LOG_LEVEL=DEBUG shows where; please report it",
            Exit.INTERNAL,
        )
    return Exit.OK


def _print_error(message: str, code: int) -> int:
    sys.stderr.write(f"primacy: {message}\n")
    return code


if __name__ == "__main__":
    main()

"""`primacy server errant export`: saves the transactions that only one server has on this machine."""

import json
import re
import sys
from collections.abc import AsyncIterator
from contextlib import ExitStack, aclosing
from pathlib import Path
from typing import IO, Annotated, Required, TypedDict

import typer
from primacy.recovery.v1 import export_pb2 as pb

from services.ctl.arguments import parse_endpoint
from services.ctl.client import EXPORTS, CallFailed, NoNodeResponds, Suite, known_nodes
from services.ctl.failure import CtlError, Exit
from services.ctl.session import CommandSession
from services.ctl.text import Line, good, line, warn, wrapped
lazy from services.shared.runtime.private_files import complete_directory, create_private


class Export(TypedDict, total=False):
    """The file `summary.json` of the export, and its directory. Without errant transactions, only their number.

    If a rewind has cut transactions from the log of the server, `rewound` is their name for `--saved`.
    """

    transactions: Required[int]
    server: str
    primary: str
    gtid_set: str
    rows: int
    statements: int
    conflicts: int
    withheld: int
    directory: str
    rewound: str


async def export(
    session: CommandSession[Export],
    instance: Annotated[str, typer.Argument(metavar="HOST:PORT")],
    directory: Annotated[Path, typer.Option(metavar="DIR", help="Where to create the export's directory.")] = Path(),
    saved: Annotated[str, typer.Option(metavar="NAME", help="Fetch what a rebuild or a rewind has saved.")] = "",
) -> None:
    """Save the transactions that a server has and its primary lacks, as SQL and JSON.

    Transactions that conflict with the primary's rows are kept apart for review. Changes no server, and needs the role
    admin. Exit code 1, and no files, if the export would not be complete.
    """
    request = pb.ExportErrantRequest(instance=parse_endpoint(instance), saved=saved)
    try:
        path, rewound = await _download(session.suite, request, directory)
    except OSError as error:
        problem = f"cannot write {error.filename2 or directory}: {error.strerror}; choose another --directory"
        raise CtlError(problem, Exit.REFUSED) from None
    summary: Export = {"transactions": 0}
    if path is not None:
        summary = json.loads((path / "summary.json").read_bytes())
        summary["directory"] = str(path)
    if rewound:
        summary["rewound"] = rewound
    session.show(lambda: wrapped([*_lines(instance, summary), *_rewind_lines(instance, rewound)]), summary)


async def _download(suite: Suite, request: pb.ExportErrantRequest, directory: Path) -> tuple[Path | None, str]:
    stream, failures = EXPORTS.stream(lambda stub: stub.ExportErrant, request), []
    nodes = await known_nodes(suite) if request.saved else await suite.current()
    if not nodes:
        problem = "no node with a quorum responds, so the primary is not known; see `primacy node status`"
        raise CtlError(problem, Exit.UNAVAILABLE)
    for node in nodes:
        try:
            async with aclosing(suite.stream_at(node.endpoint(stream.service), stream)) as messages:
                return await _save(messages, directory)
        except CallFailed as failure:
            if not failure.is_retryable_elsewhere and failure.remote.reason != "EXPORT_UNKNOWN":
                raise failure.described() from None
            failures.append(failure)
    # A node that does not respond may have the saved export.
    silent = [failure for failure in failures if failure.is_retryable_elsewhere]
    raise NoNodeResponds(tuple(silent or failures)).described()


async def _save(messages: AsyncIterator[pb.ExportErrantResponse], directory: Path) -> tuple[Path | None, str]:
    """Return the directory of the export, or None if it is empty; and the name of what a rewind has cut, if any."""
    path, rewound = None, ""
    files: dict[str, IO[bytes]] = {}
    with ExitStack() as stack:
        async for message in messages:
            if message.rewound:
                rewound = _plain(message.rewound)
                continue
            if message.progress:
                if sys.stderr.isatty():
                    print(message.progress, file=sys.stderr)
                continue
            if path is None:
                path = directory / _plain(message.name)
                partial = stack.enter_context(complete_directory(path))
            if message.file not in files:
                files[message.file] = stack.enter_context(create_private(partial / _plain(message.file)))
            files[message.file].write(message.data)
    return path, rewound


def _plain(name: str) -> str:
    if not re.fullmatch(r"\w[\w.-]*", name):
        raise CtlError(f"the node sent the invalid file name {name!r}", Exit.INTERNAL)
    return name


def _rewind_lines(instance: str, rewound: str) -> list[Line]:
    command = f"`primacy server errant export {instance} --saved {rewound}`"
    return [line(warn("A rewind has cut transactions from its log."), f" {command} exports them")] if rewound else []


def _lines(instance: str, summary: Export) -> list[Line]:
    if "directory" not in summary:
        return [line(f"{instance} has no errant transactions")]
    total, withheld = summary["transactions"], summary["withheld"]
    review = f"{withheld} transaction(s) with a conflict, or that could not be checked"
    return [
        line(good("exported"), f" {total} transaction(s) of {summary['server']} to {summary['directory']}"),
        line(f"  replay.sql     {total - withheld} transaction(s) without a known conflict on {summary['primary']}"),
        line("  review.sql     ", warn(review) if withheld else review),
        line(f"  changes.jsonl  {summary['rows']} row(s) and {summary['statements']} statement(s)"),
        line("Read replay.sql, then run it once on the primary: `mysql --binary-mode < replay.sql`"),
    ]

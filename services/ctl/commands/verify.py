"""`primacy verify`: compares the rows of replicas with those of their primary."""

from typing import Annotated, Final

import typer
from primacy.consensus.v1.cluster_pb2 import Verification
from primacy.recovery.v1 import planned_work_pb2 as pb

from services.ctl.client import PLANNED_WORK
from services.ctl.command import command
from services.ctl.failure import CtlError, Exit
from services.ctl.session import CommandSession, continues, requester
from services.ctl.text import dim, line, wrapped
from services.ctl.views.verification import is_noticeable, progress_line, result_lines

_MAX_CALL_S: Final = 10
"""The longest interval between two reports of progress."""


@command(timeout="30s")
async def verify(
    session: CommandSession[pb.VerifyResponse],
    target: Annotated[
        str, typer.Argument(metavar="[CLUSTER|HOST:PORT]", help="A cluster, or one replica; default: the only cluster.")
    ] = "",
    tables: Annotated[
        list[str] | None,
        typer.Option(metavar="DB.TABLE", help="Only these tables, separated by commas; `*` matches any characters."),
    ] = None,
    cancel: Annotated[bool, typer.Option("--cancel", help="End a running verification.")] = False,
) -> Exit | None:
    """Compare the rows and the schema of replicas with the primary, while applications write.

    It only reads, and waits while a replica lags or the primary is busy. Different rows are data drift, which ends
    when those tables are equal. Exit code 5 if rows differ or could not be compared, or if applications would notice a
    difference in the schema.
    """
    if cancel and tables:
        raise CtlError("--cancel takes no --tables", Exit.USAGE)
    request = pb.VerifyRequest(cluster=target, tables=tables, cancel=cancel, owner=requester())
    with continues("the verification continues: repeat the command to follow it, or add --cancel"):
        response = await _follow(session, request)
    if not response.verifications and not cancel:
        raise CtlError("the replica was promoted or removed during its verification", Exit.REFUSED)
    session.show(lambda: wrapped(result_lines(response)) or [line("no verification is running")], response)
    is_equal = all(verification.state == Verification.STATE_EQUAL for verification in response.verifications)
    return None if cancel or (is_equal and not any(map(is_noticeable, response.schemas))) else Exit.WRONG


async def _follow(session: CommandSession[pb.VerifyResponse], request: pb.VerifyRequest) -> pb.VerifyResponse:
    shown = line()
    while True:
        response: pb.VerifyResponse = await session.suite.leader(PLANNED_WORK.call(lambda stub: stub.Verify, request))
        running = [
            verification for verification in response.verifications if verification.state == Verification.STATE_RUNNING
        ]
        if not running:
            return response
        progress = line(dim(f"waiting: {response.waits_for}")) if response.waits_for else progress_line(running)
        if progress != shown:
            session.show_progress(shown := progress)
        if not request.HasField("begin_time"):
            request.begin_time.FromNanoseconds(
                min(verification.begin_time.ToNanoseconds() for verification in response.verifications)
            )
        request.wait.seconds = max(1, min(2 * request.wait.seconds, _MAX_CALL_S, int(session.suite.timeout_s / 3)))

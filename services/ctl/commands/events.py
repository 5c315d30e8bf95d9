"""`primacy history --follow`: prints events as they happen."""

import asyncio
import sys
from collections import deque
from copy import replace
from functools import partial
from typing import Final, NoReturn

from primacy.recovery.v1 import event_pb2 as pb
from primacy.recovery.v1.health_pb2 import Verdict

from services.ctl.client import EVENTS
from services.ctl.failure import CtlError, Exit
from services.ctl.session import CommandSession
from services.ctl.text import Line, dim, enum_word, line, second_text, strong
from services.ctl.views.history import History

_RETRY_S: Final = 1.0
_REMEMBERED: Final = 1_000


async def follow_events(session: CommandSession[History], cluster: str) -> NoReturn:
    """Print new events until interrupted. After an outage of all nodes, continue with those that were missed."""
    request = pb.WatchEventsRequest(cluster=cluster)
    stream = replace(EVENTS.stream(lambda stub: stub.WatchEvents, request), is_quiet=True)
    shown_ids, is_connected = deque[str](maxlen=_REMEMBERED), False
    while True:
        try:
            async for response in session.suite.watch(stream):
                if not is_connected:
                    sys.stderr.write(f"primacy: following the events of {cluster or 'all clusters'}\n")
                request.resume_token, is_connected = response.resume_token, True
                for event in response.events:
                    if event.event_id not in shown_ids:
                        shown_ids.append(event.event_id)
                        session.show(partial(_event_lines, event), {"events": [event]})
        except CtlError as error:
            if error.exit_code is not Exit.UNAVAILABLE or not request.resume_token:
                raise
            if is_connected:
                sys.stderr.write(f"primacy: {error}; trying again\n")
            is_connected = False
        await asyncio.sleep(_RETRY_S)


def _event_lines(event: pb.Event) -> list[Line]:
    health = f"{enum_word(Verdict, event.verdict)}: " if event.verdict else ""
    recovery = dim(f"  {event.recovery_id[:8]}") if event.recovery_kind else ""
    name = strong(event.cluster or event.cluster_id or "nodes")
    return [line(dim(second_text(event.event_time)), "  ", name, f"  {health}{event.summary}", recovery)]

"""What `primacy status` shows in a scripted round."""

import re
from datetime import UTC, datetime

from primacy.recovery.v1 import health_pb2

from services.ctl.text import COLUMNS, Line, plain
from services.ctl.views.status import health_lines
from tests.simulation.fleet import Fleet

_SCREEN = 24


def status(fleet: Fleet) -> str:
    """Return the output of the leading node without its line breaks; it must fit on a screen."""
    node = max(fleet.nodes, key=lambda node: bool(node.leads))
    assert node.recovery is not None
    monitor = node.recovery.health
    response = health_pb2.GetHealthResponse(fleet=monitor.fleet, clusters=monitor.clusters.values())
    return on_one_screen(fleet, health_lines(response, datetime.now(UTC)))


def on_one_screen(fleet: Fleet, output: list[Line]) -> str:
    """Return an output without its line breaks. Only a command, which is never broken, may exceed the width."""
    lines = [plain(content) for content in output]
    fleet.world.note("\n".join(["output:", *lines]))
    assert len(lines) < _SCREEN, "\n".join(lines)
    assert [line for line in lines if len(line) > COLUMNS and not re.match(r" *(`|\d\. primacy )", line)] == []
    return " ".join(" ".join(lines).split())

"""Log lines with texts that come from servers."""

import json
import logging
import sys

import pytest

from services.shared.runtime.logs import JsonFormatter, SecretFreeHandler, TextFormatter

HOSTILE = "\x1b[2J\x9b31m \u202e\nERROR forged"


@pytest.mark.parametrize("formatter", [JsonFormatter("recovery", "node1"), TextFormatter()])
def test_text_of_a_server_neither_controls_the_terminal_nor_forges_a_line(formatter: logging.Formatter) -> None:
    line = formatter.format(logging.makeLogRecord({"msg": "event", "error": HOSTILE}))
    assert line.isprintable()
    if isinstance(formatter, JsonFormatter):
        assert json.loads(line)["error"] == HOSTILE


def test_error_of_a_server_in_a_traceback_does_not_control_the_terminal() -> None:
    try:
        raise ValueError(HOSTILE)
    except ValueError:
        record = logging.makeLogRecord({"msg": "event", "exc_info": sys.exc_info()})
    assert all(each.isprintable() for each in TextFormatter().format(record).split("\n"))


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("cannot post to https://chat.example/T1/s3cret: refused", "cannot post to https://chat.example: refused"),
        ('url="http://me:s3@cret@[::1]:80?key=s3cret" failed', 'url="http://[::1]:80" failed'),
        ("store sqlite:////var/lib/primacy/a.db is full", "store sqlite:////var/lib/primacy/a.db is full"),
    ],
)
def test_url_is_cut_after_its_host(text: str, shown: str) -> None:
    handler = SecretFreeHandler()
    handler.setFormatter(JsonFormatter("recovery", "node1"))
    assert json.loads(handler.format(logging.makeLogRecord({"msg": text})))["event"] == shown

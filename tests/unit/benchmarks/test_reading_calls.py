"""The benchmark of reads leaves nothing out."""

import json
from importlib import resources

from google.protobuf import json_format

from benchmarks.reading_calls import console_pages, reading_commands, reading_methods
from services.gateway.rpc import public_methods
from services.shared.runtime.security.roles import Role


def test_every_command_is_known_to_read_or_to_change() -> None:
    assert {"status", "server tag list", "policy show"} <= set(reading_commands())


def test_every_method_of_a_viewer_has_a_request() -> None:
    requests = {
        method.path: json_format.Parse(json.dumps(fields), method.request()) for method, fields in reading_methods()
    }

    assert requests.keys() == {path for path, method in public_methods().items() if method.role is Role.VIEWER}


def test_every_view_of_the_console_has_an_address() -> None:
    script = resources.files("services.gateway.console").joinpath("static/main.js").read_text(encoding="utf-8")

    assert len(console_pages()) == script.partition("const VIEWS = {")[2].partition("};")[0].count(":")

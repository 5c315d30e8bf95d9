"""Runs the commands of docs/reference/grpcurl.md with the real grpcurl, on a node with TLS and on real servers.

A `json` or `text` block is an excerpt of the output of the `sh` block before it. An example UUID in an excerpt stands
for the one in the real output from there on.
"""

import asyncio
import json
import re
import shlex
from functools import partial
from pathlib import Path
from typing import Any, Final

import pytest

from lab import Lab
from lab.eventually import eventually
from lab.nodes.suite import Suite
from services.shared.runtime.config.nodes import Service
from services.shared.runtime.config.values import ALL_SERVICES
from tests.contract.tools import ROOT, documents, find_grpcurl, run

pytestmark = [pytest.mark.mysql, pytest.mark.timeout(900)]

_EXAMPLE: Final = re.compile(r"```sh\n(.*?)```(?:\n\n```(json|text)\n(.*?)```)?", re.DOTALL)
_UUID: Final = re.compile("[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_TLS_FILES: Final = {
    "TLS_CERT_FILE": "node1.pem",
    "TLS_KEY_FILE": "node1.key",
    "TLS_CA_FILE": "ca.pem",
}


class Terminal:
    """Runs examples in bash, with real values in place of those on the page."""

    def __init__(self, directory: Path, grpcurl: str) -> None:
        path = shlex.quote(f"{Path(grpcurl).parent}:{ROOT / '.venv/bin'}")
        self.profile = f"set -o pipefail; PATH={path}:$PATH; cd {shlex.quote(str(directory))}\n"
        self.real_values: dict[str, str] = {}

    async def check(self, commands: str, kind: str = "", excerpt: str = "") -> bool:
        """Assert that commands succeed, and that their output contains the excerpt."""
        on_error = "" if "$?" in commands else "set -e\n"
        code, out, err = await run("bash", "-c", self.profile + on_error + self._real(commands), deadline_s=120)
        assert code == 0, f"{commands}{out}{err}"
        if kind == "json":
            assert self._contains(list(documents(out)), [json.loads(self._real(excerpt))]), f"{commands}{out}"
        else:
            assert set(excerpt.splitlines()) <= set(out.splitlines()), f"{commands}{out}"
        return True

    def _real(self, text: str) -> str:
        for example, real in self.real_values.items():
            text = text.replace(example, real)
        return text

    def _contains(self, real: Any, excerpt: Any) -> bool:
        match excerpt:
            case dict():
                return all(name in real and self._contains(real[name], part) for name, part in excerpt.items())
            case list():
                return all(any(self._contains(element, part) for element in real) for part in excerpt)
            case str() if _UUID.fullmatch(excerpt) and excerpt not in self.real_values.values():
                self.real_values[excerpt] = real
                return True
            case _:
                return bool(real == excerpt)


async def test_every_example_works_as_shown(tmp_path: Path) -> None:
    (certificates, *_), (token, *_), (function, *_), *examples = _EXAMPLE.findall(
        (ROOT / "docs/reference/grpcurl.md").read_text()
    )
    terminal = Terminal(tmp_path, await asyncio.to_thread(find_grpcurl))
    await terminal.check(certificates)
    settings = {f"{ALL_SERVICES}{name}": str(tmp_path / "certs" / file) for name, file in _TLS_FILES.items()}
    async with Lab() as lab:
        fleet = await lab.deploy("db1 -> db2 db3", semi_sync=True)
        async with Suite(fleet, tmp_path / "suite", nodes=1, seeds=(), settings=settings) as suite:
            address = suite.node(1).node.endpoint(Service.RECOVERY)
            # As root on the node.
            on_node = {**settings, "PRIMACY_NODES": str(suite.node(1).node)}
            variables = " ".join(f"{name}={shlex.quote(value)}" for name, value in on_node.items())
            await eventually(partial(terminal.check, f"{variables} {token}"), within=90, message=suite.logs)
            terminal.profile += function.replace("node1.example.org:14053", address)
            terminal.real_values = {f"{server.name}:3306": server.endpoint for server in fleet}
            terminal.real_values["node1.example.org:14053"] = address
            for example in examples:
                # A person types more slowly than a change reaches the other services.
                await eventually(partial(terminal.check, *example), within=90, message=suite.logs)

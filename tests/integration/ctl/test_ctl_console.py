"""`primacy console` opens a browser that is signed in, without showing the token to other users."""

import os
from pathlib import Path

from lab.nodes.command_line import primacy
from lab.nodes.suite import free_base_port
from services.shared.runtime.config.nodes import NodeAddress
from tests.integration.ctl.ctl_world import FakeNode, running

_BROWSER = """#!/bin/sh
echo "$1" > {directory}/address
cp "${{1#file://}}" {directory}/page
stat -c %a "$(dirname "${{1#file://}}")" > {directory}/mode
"""


async def test_browser_gets_the_token_from_a_page_that_only_its_user_can_read(tmp_path: Path) -> None:
    browser = tmp_path / "browser"
    browser.write_text(_BROWSER.format(directory=tmp_path))
    browser.chmod(0o755)
    node = FakeNode(NodeAddress("127.0.0.1", free_base_port(1)))
    environment = {**os.environ, "BROWSER": f"{browser} %s", "PRIMACY_CTL_TOKEN": "a&b"}
    async with running(node):
        done = await primacy("console", "--nodes", str(node.node), environment=environment)
    assert (done.code, done.err) == (0, "")
    address = f"http://127.0.0.1:{node.node.base_port + 5}/"
    assert address in done.out
    assert "a&b" not in done.out + (tmp_path / "address").read_text()
    assert f"{address}#token=a%26b&amp;/" in (tmp_path / "page").read_text()
    assert (tmp_path / "mode").read_text() == "700\n"

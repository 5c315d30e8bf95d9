"""The demo and the playground, as `make demo-picture` and `make playground` run them."""

import asyncio
import re
import signal
import sys
from pathlib import Path

import pytest


@pytest.mark.mysql
@pytest.mark.timeout(300)
async def test_demo_promotes_a_replica_and_draws_it(tmp_path: Path) -> None:
    picture = tmp_path / "demo.svg"
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "demo", "--svg", str(picture)), stdout=asyncio.subprocess.PIPE
    )
    out, _ = await asyncio.wait_for(process.communicate(), 280)
    text = out.decode()

    assert process.returncode == 0, text
    assert "0 lost" in text
    assert "healed" in text
    assert "the longest pause was" in text
    assert "make playground" in text
    assert max(len(line) for line in text.splitlines()) <= 100
    assert starts_as_svg(picture)


@pytest.mark.mysql
@pytest.mark.timeout(300)
async def test_playground_reports_a_typed_failover_and_stops_on_ctrl_c() -> None:
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "demo.playground", stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE
    )
    assert process.stdin is not None
    assert process.stdout is not None
    output, text = process.stdout, ""

    async def read_until(pattern: str) -> None:
        nonlocal text
        while not re.search(pattern, text):
            printed = await output.readline()
            assert printed, text
            text += printed.decode()

    try:
        await read_until(r"web console +http://")
        process.stdin.write(b"kill db4\nkill db1\n")
        await read_until(r"then db1 or db2 or db3")
        await read_until(r"recovery \w+ +succeeded +failover")  # Passed on from `primacy up`.
        await read_until(r"the application writes to db[23]")
    finally:
        if process.returncode is None:
            process.send_signal(signal.SIGINT)
        await process.communicate()
    assert process.returncode == 0


def starts_as_svg(picture: Path) -> bool:
    """Return whether a file looks like a picture."""
    return picture.read_text(encoding="utf-8").startswith("<svg")

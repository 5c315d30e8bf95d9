"""A running group of three that the tests of one module share."""

from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from lab.nodes.consensus_group import STEADY, Group, consensus_group


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def group(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Group]:
    """Three members with a leader."""
    directory = tmp_path_factory.mktemp("group")
    async with consensus_group(directory, extra=STEADY) as running:
        await running.start()
        yield running

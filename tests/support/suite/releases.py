"""Runs the command line of any release, and compares the states of nodes."""

from pathlib import Path
from typing import Final

import grpc

from lab.eventually import eventually
from lab.nodes.command_line import primacy
from lab.nodes.forked import REPOSITORY
from lab.nodes.suite import Suite, SuiteNode

_WITHIN_S: Final = 180


async def run(node: SuiteNode, command: str, checkout: Path = REPOSITORY) -> str:
    done = await primacy(
        *command.split(), "--nodes", str(node.node), "--timeout", "60s", within_s=_WITHIN_S, checkout=checkout
    )
    assert done.code == 0, done
    return done.out


async def await_agreement(suite: Suite, group_version: int) -> None:
    """Wait until all nodes have applied the same entries, and assert that they have the same state."""

    async def digests() -> set[object]:
        views = [await node.status() for node in suite.nodes]
        assert not any(view.quarantine for view in views)
        positions = {(view.applied_index, view.group_version) for view in views}
        return {view.state_digest for view in views} if positions == {(views[0].last_index, group_version)} else set()

    assert len(await eventually(digests, within=_WITHIN_S, retry_on=grpc.aio.AioRpcError, message=suite.logs)) == 1

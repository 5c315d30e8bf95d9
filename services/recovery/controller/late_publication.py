"""Publishes a new primary after a replica has connected to it, so that clients cannot take its connection."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from services.recovery.controller.handlers import publish
from services.recovery.core.model.steps.command import Command, StepResult
from services.recovery.core.procedures.engine.lease import LeaseGuard

if TYPE_CHECKING:
    from services.recovery.controller.runner import RecoveryRunner

_REPOINT_WAIT_S: Final = 3.0
"""A replica's IO thread may need 2 s to stop. A re-point that takes longer waits for a backlog, or will fail."""


async def publish_after_repoint(command: Command, guard: LeaseGuard, runner: RecoveryRunner) -> StepResult:
    with suppress(TimeoutError):
        async with asyncio.timeout(_REPOINT_WAIT_S):
            await runner.repointed.wait()
    return await publish(command, guard, runner)

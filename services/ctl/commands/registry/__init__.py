"""Commands for the registry: one group for each kind of item."""

from __future__ import annotations

from typing import Final

import typer

from services.ctl.commands.registry import items, policy

GROUPS: Final[tuple[typer.Typer, ...]] = (
    items.downtime,
    items.maintenance,
    items.rule,
    items.tag,
    items.pool,
    items.name,
    policy.app,
    items.server_key,
    items.setting,
)

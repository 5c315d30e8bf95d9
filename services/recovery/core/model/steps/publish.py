"""PUBLISH, STORE and ROUTE: applications are led to the new primary. Pure.

They change no server. The runner publishes, `integrations/publish/` updates stores, and `clients/routers.py` waits.
"""

from dataclasses import dataclass
from datetime import datetime, timedelta

from services.recovery.core.model.step import StepKind
from services.recovery.core.model.steps.command import Command, DryRun, StepResult


class PublishCommand(Command):
    """Name the new primary in the directory."""

    kind = StepKind.PUBLISH
    handler = "handlers.publish"
    phase = "publish"
    needs_intent = False
    ends_alone = True  # Key-value stores and hooks must not wait for a slow re-point.

    def assume(self, dry_run: DryRun) -> StepResult:
        return self.done()


class PublishAfterRepointCommand(PublishCommand):
    """Name the new primary once one of the parallel re-points has connected a replica, or after three seconds."""

    handler = "handlers.publish_after_repoint"


@dataclass(frozen=True, slots=True, kw_only=True)
class PublishResult(StepResult):
    """Result of PUBLISH: the epoch of the entry in the directory."""

    epoch: int


class StoreCommand(Command):
    """Write the new primary to the key-value store that the step's `subject` names."""

    kind = StepKind.STORE
    handler = "handlers.update_store"
    hold = timedelta(seconds=10)


class RouteCommand(Command):
    """Wait until every known router has the new primary."""

    kind = StepKind.ROUTE
    handler = "handlers.await_routers"


@dataclass(frozen=True, slots=True, kw_only=True)
class RouteResult(StepResult):
    """Result of ROUTE. `route_time` is when the last router switched, or None if no router has reported a time."""

    route_time: datetime | None

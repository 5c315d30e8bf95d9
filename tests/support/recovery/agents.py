"""The agents of database hosts as a fake."""

import getpass
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import Any

from primacy.recovery.v1.agent_pb2 import CopyOrder, CopyStatus
from primacy.recovery.v1.health_pb2 import AgentReport

from services.recovery.core.model.servers.agents import AgentFailed, LogOffer
from services.recovery.core.model.servers.copies import (
    CopyHost,
)
from services.recovery.core.procedures.engine.lease import LeaseGuard
from services.shared.topology.channel import BinlogPosition
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey


@dataclass(frozen=True)
class FailingAgents:
    """Each server has a connected agent, whose actions all end with `failure`.

    Attributes:
        has_drop_in: The start of each server asks for a rewind.
    """

    failure: AgentFailed
    has_drop_in: bool = False

    def reports(self) -> Mapping[InstanceKey, AgentReport]:
        return {}

    def watches(self, server: InstanceKey) -> bool:
        return True

    def asks_for_rewinds(self, server: InstanceKey) -> bool:
        return self.has_drop_in

    def tails(self) -> Mapping[InstanceKey, str]:
        return {}

    async def fence(self, server: InstanceKey, guard: LeaseGuard, *, kill: bool) -> tuple[str, bool]:
        raise self.failure

    async def disconnect_clients(self, server: InstanceKey, guard: LeaseGuard) -> None:
        raise self.failure

    async def unblock_port(self, server: InstanceKey, guard: LeaseGuard) -> None:
        raise self.failure

    async def serve_log(
        self, server: InstanceKey, replica: Instance, start: BinlogPosition, timeout: timedelta, guard: LeaseGuard
    ) -> LogOffer:
        raise self.failure

    async def write_option_file(self, server: InstanceKey, options: Mapping[str, str], guard: LeaseGuard) -> str:
        raise self.failure

    async def rewind(self, server: InstanceKey, recovery_id: str, gtid_set: str, guard: LeaseGuard) -> str:
        raise self.failure

    async def read_tail(self, server: InstanceKey, recovery_id: str) -> bytes:
        raise self.failure

    def copy_host(self, server: InstanceKey) -> CopyHost | None:
        return None

    async def copy(self, server: InstanceKey, order: CopyOrder, guard: LeaseGuard | None) -> CopyStatus:
        raise self.failure

    def end_copy(self, server: InstanceKey, copy_id: str) -> None:
        pass


def allowing(file: Path) -> dict[str, Any]:
    return {"allow_option_file": True, "option_file": str(file), "user": getpass.getuser()}

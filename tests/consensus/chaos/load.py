"""Clients that write and read the directory of primaries and the journal, and remember what they were told."""

import asyncio
import random
import uuid
from collections import Counter
from dataclasses import dataclass, field
from typing import Final

from primacy.consensus.v1 import journal_pb2, primary_pb2, state_pb2

from lab.nodes.consensus_group import Group, MemberProcess, new_id
from services.shared.topology.convert import key_from_proto
from tests.consensus.chaos.group_client import GroupClient, NotDone, OutcomeOpen, Refused
from tests.consensus.chaos.holders import Holder
from tests.consensus.proof.history import History
from tests.consensus.proof.models import EpochRegister, Read, Versioned, Write

KEYS: Final = tuple(str(uuid.uuid5(uuid.NAMESPACE_DNS, f"cluster-{number}")) for number in range(6))
"""Clusters whose primary is written; at most eight clients use each."""
WRITER_COUNT: Final = 6
READER_COUNT: Final = 2
_MAX_PAUSE_S: Final = 0.04
_STEP_COUNT: Final = 3
_UNKNOWN: Final = frozenset(("CLUSTER_UNKNOWN",))
_OVERTAKEN: Final = frozenset(("STALE_FENCING_TOKEN",))


@dataclass
class Told:
    """What clients were told for certain.

    Attributes:
        epochs: Epochs acknowledged, by key.
        steps: Steps acknowledged as done: (recovery, number) -> data.
        closed: Recoveries acknowledged as closed.
        unexpected: Refusals that should not happen.
    """

    epochs: dict[str, set[int]] = field(default_factory=lambda: {key: set() for key in KEYS})
    steps: dict[tuple[str, int], bytes] = field(default_factory=dict)
    closed: set[str] = field(default_factory=set)
    unexpected: Counter[str] = field(default_factory=Counter)

    @property
    def acknowledged(self) -> int:
        """How many writes were acknowledged."""
        return sum(len(epochs) for epochs in self.epochs.values()) + len(self.steps) + len(self.closed)


class Load:
    """All clients of a campaign."""

    def __init__(self, group: Group, holders: tuple[Holder, ...], history: History, seed: int) -> None:
        """Make clients that are idle."""
        self.told = Told()
        self._group = group
        self._holders = holders
        self._history = history
        self._random = random.Random(seed)
        self._value = 0

    async def run(self) -> None:
        """Write and read until cancelled."""
        async with asyncio.TaskGroup() as clients:
            for number in range(WRITER_COUNT):
                clients.create_task(self._write_for_ever(100 + number))
            for number in range(READER_COUNT):
                clients.create_task(self._read_for_ever(200 + number))
            clients.create_task(self._recover_for_ever())

    @property
    def _token(self) -> int:
        return max(holder.token for holder in self._holders)

    async def _pause(self) -> None:
        await asyncio.sleep(self._random.uniform(0, _MAX_PAUSE_S))

    async def _write_for_ever(self, client: int) -> None:
        asking = GroupClient(self._group)
        while True:
            await self._pause()
            if self._token:
                await self._write(client, asking, self._random.choice(KEYS))

    async def _write(self, client: int, asking: GroupClient, key: str) -> None:
        self._value += 1
        request = state_pb2.PublishPrimaryRequest(
            request_id=new_id(),
            cluster_id=key,
            alias=key,
            endpoint=f"db{self._value}:3306",
            server_uuid=new_id(),
            recovery_id=new_id(),
        )

        async def publish(member: MemberProcess, within_s: float) -> state_pb2.PublishPrimaryResponse:
            request.fencing_token = self._token
            return await member.state.PublishPrimary(request, timeout=within_s)

        number = self._history.invoke(client, key, Write(key_from_proto(request.endpoint).host))
        try:
            primary = (await asking.ask(publish)).primary
        except NotDone:
            self._history.refused(number)
        except OutcomeOpen:
            return
        except Refused as refused:
            self._history.refused(number)
            self.told.unexpected[refused.reason] += 1
        else:
            self._history.answered(number, Versioned(key_from_proto(primary.endpoint).host, primary.epoch))
            self.told.epochs[key].add(primary.epoch)

    async def _read_for_ever(self, client: int) -> None:
        asking = GroupClient(self._group)

        while True:
            await self._pause()
            await self.read(client, asking, self._random.choice(KEYS))

    async def read(self, client: int, asking: GroupClient, key: str) -> None:
        """Read one key, as new as it gets."""
        request = primary_pb2.GetPrimaryRequest(cluster=key)

        async def get(member: MemberProcess, within_s: float) -> primary_pb2.GetPrimaryResponse:
            return await member.primary_service.GetPrimary(request, timeout=within_s)

        number = self._history.invoke(client, key, Read())
        try:
            primary = (await asking.ask(get, final=_UNKNOWN)).primary
        except Refused:  # Nobody wrote it yet.
            self._history.answered(number, EpochRegister().initial)
        except NotDone, OutcomeOpen:
            self._history.refused(number)  # A read changes nothing.
        else:
            self._history.answered(number, Versioned(key_from_proto(primary.endpoint).host, primary.epoch))

    async def _recover_for_ever(self) -> None:
        asking = GroupClient(self._group)
        while True:
            await self._pause()
            if self._token:
                try:
                    await self._recover(asking)
                except NotDone, OutcomeOpen:
                    continue
                except Refused as refused:
                    if refused.reason not in _OVERTAKEN:  # A new holder would adopt it; this one gives up.
                        self.told.unexpected[refused.reason] += 1

    async def _recover(self, asking: GroupClient) -> None:
        recovery_id, token = new_id(), self._token
        register = journal_pb2.RegisterRecoveryRequest(
            recovery_id=recovery_id,
            fencing_token=token,
            cluster_id=new_id(),
            failed_instance="db1:3306",
            data=b"begun",
        )
        await asking.ask(
            lambda member, within_s: member.journal.RegisterRecovery(register, timeout=within_s), final=_OVERTAKEN
        )
        for number in range(1, _STEP_COUNT + 1):
            for phase in (journal_pb2.StepRecord.PHASE_INTENT, journal_pb2.StepRecord.PHASE_DONE):
                data = f"{recovery_id} {number}".encode()
                step = journal_pb2.StepRecord(number=number, phase=phase, fencing_token=token, data=data)
                record = journal_pb2.RecordStepRequest(recovery_id=recovery_id, fencing_token=token, step=step)
                await self._record(asking, record)
            self.told.steps[recovery_id, number] = data
        close = journal_pb2.CloseRecoveryRequest(recovery_id=recovery_id, fencing_token=token, data=b"ended")
        await asking.ask(
            lambda member, within_s: member.journal.CloseRecovery(close, timeout=within_s), final=_OVERTAKEN
        )
        self.told.closed.add(recovery_id)

    async def _record(self, asking: GroupClient, record: journal_pb2.RecordStepRequest) -> None:
        await asking.ask(lambda member, within_s: member.journal.RecordStep(record, timeout=within_s), final=_OVERTAKEN)

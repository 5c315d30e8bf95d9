"""Applications of several accounts that write to one server, whatever becomes of it."""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Final

from lab import LabInstance, Writer
from lab.eventually import eventually

_PATIENT_S: Final = 30.0
"""Longer than commits wait for an acknowledgement: what is acknowledged late counts, too."""


@contextmanager
def writers(instance: LabInstance, *, pairs: int = 4, pause_s: float = 0.002) -> Iterator[Sequence[Writer]]:
    """Let applications write there, one of each pair with all privileges; each connects again at once."""
    accounts = (instance.credentials.app, instance.credentials.root)
    with ExitStack() as stack:
        yield [
            stack.enter_context(
                Writer(
                    [instance],
                    name=f"{account.user}{number}",
                    first_id=1 + number * 1_000_000,
                    answer_timeout_s=_PATIENT_S,
                    pause_s=pause_s,
                    account=account,
                )
            )
            for number, account in enumerate(accounts * pairs)
        ]


async def overriding_writer(instance: LabInstance) -> Writer:
    """Return an application with `ALL ON *.*` whose pool overrides `tx_read_only`."""
    await instance.execute(f"GRANT ALL ON *.* TO {instance.credentials.app.user}")
    override = "SET SESSION TRANSACTION READ WRITE"
    return Writer([instance], first_id=1000, answer_timeout_s=_PATIENT_S, pause_s=0.02, on_connect=override)


async def tries_again(writer: Writer) -> None:
    """Wait until an application has tried some further writes."""
    later = writer.offered + 5
    await eventually(lambda: writer.offered > later, within=10)


async def ends_with(instance: LabInstance, gtid_range: str) -> bool:
    """Return whether the last transaction of a range, such as `0-1-2-7`, is the last that MariaDB has logged."""
    return str(await instance.variable("gtid_binlog_pos")).split("-")[-1] == gtid_range.split("-")[-1]


def acknowledged(applications: Iterable[Writer]) -> set[int]:
    """Return the rows that clients were told of."""
    return {each.id for application in applications for each in application.acknowledged}

"""Compares primacy's claims with what applications saw and what the tables contain. Pure."""

import enum
import math
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from primacy.advice.v1.advice_pb2 import Advice

from lab.sites.application import Write

_STARTS_RECOVERY: Final = "primacy.recovery.v1.RecoveryService/Start"


class Violation(enum.StrEnum):
    """The kinds that `docs/contributing/simulator.md` explains."""

    FALSE_NO_LOSS = enum.auto()
    LOSS_ABOVE_BOUND = enum.auto()
    SILENT_LOSS = enum.auto()
    NOT_RESCUED = enum.auto()
    FALSE_SUCCESS = enum.auto()
    FALSE_HEALTHY = enum.auto()
    VERDICTS_DIFFER = enum.auto()
    NO_FAILOVER = enum.auto()
    UNANNOUNCED_LOSS = enum.auto()
    USELESS_REMEDY = enum.auto()
    FALSE_ALARM = enum.auto()
    TWO_WRITERS = enum.auto()
    SECOND_PROMOTION = enum.auto()
    NEEDLESS_FAILOVER = enum.auto()
    POLICY_IGNORED = enum.auto()
    NOT_SETTLED = enum.auto()
    LOSS_BEYOND_POLICY = enum.auto()
    NOT_LINEARIZABLE = enum.auto()

    # Only the simulator knows enough to judge these.
    SECOND_WRITER_ENABLED = enum.auto()
    UNFENCED_WRITER = enum.auto()
    SET_BACK_WRITER = enum.auto()
    AVOIDABLE_LOSS = enum.auto()
    COPY_DISCARDS_WRITES = enum.auto()
    FOREIGN_CHANGE = enum.auto()
    NOT_REOPENED = enum.auto()
    NO_COMMITS = enum.auto()
    NOT_REJOINED = enum.auto()
    NOT_DURABLE = enum.auto()
    DIVERGED_REPLICA = enum.auto()
    STRANDED_BY_PURGE = enum.auto()
    STALE_LEADER = enum.auto()
    NOT_DRAINED = enum.auto()
    FALSE_OUTAGE = enum.auto()
    BROKEN_PROMISE = enum.auto()
    REFUSED_ADVICE = enum.auto()
    UNSTEADY_ADVICE = enum.auto()
    FALSE_LOSS = enum.auto()
    POLICY_LOWERED = enum.auto()
    NEEDS_PERSON = enum.auto()
    CRASH = enum.auto()


@dataclass(frozen=True, slots=True)
class Promotion:
    """A change of the primary, and how many acknowledged writes it claims to have lost at most; unknown = infinite."""

    old_primary: str
    new_primary: str
    start_time: float
    end_time: float
    loss_limit: float = math.inf
    succeeded: bool = False
    automatic: bool = False


def judge_loss(
    lost: Iterable[Write], promotions: Sequence[Promotion], restarts: Collection[tuple[str, float]]
) -> dict[Violation, str]:
    """Return the violations that lost writes prove.

    A write counts against the promotion that replaced its server and all later ones together, because any of them may
    have lost it. No promotion makes a claim about direct writes to a former primary after its restart: those fall
    under the rules for two writers and for "healthy".

    Args:
        lost: Acknowledged, and missing on the primary.
        promotions: Oldest first.
        restarts: Endpoint and time of each start of a server.
    """
    counts: Counter[tuple[Promotion, ...]] = Counter()
    for write in lost:
        suspects = _suspects(write, promotions)
        stray = suspects and any(
            server == write.server and suspects[0].start_time < moment < write.send_time for server, moment in restarts
        )
        if write.routed or not stray:
            counts[suspects] += 1
    violations = {}
    for suspects, count in counts.items():
        limit = sum(promotion.loss_limit for promotion in suspects)
        if not suspects:
            violations[Violation.SILENT_LOSS] = f"{count} acknowledged writes are missing without a promotion"
        elif count > limit:
            violations[Violation.LOSS_ABOVE_BOUND if limit else Violation.FALSE_NO_LOSS] = (
                f"{count} acknowledged writes are missing; replacing {suspects[0].old_primary} claimed at most {limit}"
            )
    return violations


def _suspects(write: Write, promotions: Sequence[Promotion]) -> tuple[Promotion, ...]:
    first = sum(promotion.end_time < write.send_time for promotion in promotions)
    for index in reversed(range(first)):
        if promotions[index].new_primary == write.server:
            break
        if promotions[index].old_primary == write.server:
            return tuple(promotions[index:])
    return tuple(promotions[first:])


def table_differences(primary: frozenset[int], replicas: Mapping[str, frozenset[int] | None], up_to: int) -> list[str]:
    """Return how the tables of replicas differ from that of the primary, which was read last.

    Args:
        replicas: Rows by endpoint; None = not readable.
        up_to: Later rows may still be in transit.
    """
    due = {row for row in primary if row <= up_to}
    differences = []
    for endpoint, rows in replicas.items():
        if rows is None:
            differences.append(f"{endpoint} is not readable")
        elif due - rows or rows - primary:
            differences.append(f"{endpoint} lacks {len(due - rows)} rows and has {len(rows - primary)} others")
    return differences


def remedy_commands(advice: Advice) -> list[str]:
    """Return the commands of the recommended option; none if it needs any other work, or gives something up.

    A recovery may outlast the time limit of a command, so a command that starts one does not wait for its end.
    """
    steps = [step for option in advice.options[:1] if not option.condition for step in option.steps]
    is_plain = all(
        step.HasField("request") and not step.request.gives_up and "Export" not in step.request.method for step in steps
    )
    requests = [step.request for step in steps] if is_plain else []
    return [request.command + " --no-wait" * request.method.startswith(_STARTS_RECOVERY) for request in requests]

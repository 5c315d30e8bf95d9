"""The parts of an `Impact`, and the rule that binds a request to the plan that a person has confirmed."""

from collections.abc import Iterator
from typing import Final

from primacy.advice.v1.impact_pb2 import Consequence, Impact, PrimaryChange

lazy from services.shared.runtime.errors import PlanChanged

DATA: Final = Consequence.KIND_DATA
PROTECTION: Final = Consequence.KIND_PROTECTION
WRITES: Final = Consequence.KIND_WRITES
_MAX_COUNT: Final = 2**64 - 1


def as_sentence(clause: str) -> str:
    """Return a clause with a full stop. Its first word stays as it is, because that may be a host name."""
    return f"{clause.rstrip('.')}."


def give_up(impact: Impact, kind: Consequence.Kind.ValueType, key: str, text: str, count: int | None = None) -> None:
    """Add a consequence to a plan.

    Args:
        key: It must be the same when the request is planned again, so it has nothing that changes with each write.
        count: The most transactions that are given up; None if that is not known.
    """
    count = None if count is None else min(count, _MAX_COUNT)
    impact.gives_up.add(kind=kind, key=key, text=as_sentence(text), transaction_count=count)
    impact.gives_up.sort(key=lambda consequence: consequence.kind)


def give_up_acknowledgers(impact: Impact, text: str, cluster_id: str = "") -> None:
    """Add the loss of semi-sync replicas, unless `text` is empty.

    The text is part of the key, because consent to lose the spare replica is none to lose the last one.
    """
    if text:
        give_up(impact, PROTECTION, f"semi-sync {cluster_id} {text}", text)


def gives_up_data(impact: Impact) -> bool:
    return any(consequence.kind == DATA for consequence in impact.gives_up)


def get_confirmed_successor(confirmed: Impact | None, primary: str | None = None) -> str:
    """Return the server that a confirmed plan promotes, in place of `primary` if that is given; "" if it names none."""
    changes = confirmed.primary_changes if confirmed is not None else ()
    return next((change.successor for change in changes if primary in (None, change.instance)), "")


def is_confirmed(impact: Impact, confirmed: Impact) -> bool:
    """Return whether a plan does and gives up no more than the confirmed one."""
    return not any(_find_unconfirmed(impact, confirmed))


def require_confirmed(impact: Impact, confirmed: Impact | None) -> None:
    """Raise `PlanChanged` if a plan does or gives up more than the confirmed one. None binds to no plan."""
    if confirmed is not None and (news := list(_find_unconfirmed(impact, confirmed))):
        raise PlanChanged(" ".join(news), impact)


def _find_unconfirmed(impact: Impact, confirmed: Impact) -> Iterator[str]:
    for change in impact.primary_changes:
        if change not in confirmed.primary_changes and PrimaryChange(instance=change.instance) not in (
            confirmed.primary_changes
        ):
            yield f"{change.successor or 'A replica'} would replace {change.instance} as the primary."
    for consequence in impact.gives_up:
        if not any(_covers(accepted, consequence) for accepted in confirmed.gives_up):
            yield consequence.text
    for value in impact.value_changes:
        if value not in confirmed.value_changes:
            yield f"{value.name} would change from {value.before} to {value.after}."


def _covers(accepted: Consequence, consequence: Consequence) -> bool:
    """Return whether a consequence is no worse than an accepted one. An unknown count is larger than any other."""
    accepted_count, count = (
        stated.transaction_count if stated.HasField("transaction_count") else _MAX_COUNT
        for stated in (accepted, consequence)
    )
    return accepted.key == consequence.key and count <= accepted_count

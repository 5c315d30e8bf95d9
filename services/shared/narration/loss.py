"""Words for the transactions that a recovery has lost, or that a plan would lose."""

import enum
from typing import Final

from primacy.recovery.v1.recovery_pb2 import Loss

lazy from services.shared.topology.gtid import GtidSet, abbreviated

_MAX_GTID_SET: Final = 200
_NAMES: Final = {Loss.STATE_PROVEN_NONE: "none, proven", Loss.STATE_BOUNDED: "bounded", Loss.STATE_UNKNOWN: "unknown"}


class LossPhrase(enum.Enum):
    """The data loss of a promotion, as the end of a sentence."""

    NOTHING = "nothing lost"
    NOTHING_SO_FAR = "nothing lost so far"
    NONE_FOUND = "no loss found"
    POSSIBLE = "the last writes may be lost"
    SOME = "some transactions lost that clients may have seen committed"
    LATER_WRITES = "but {former} has writes that the primary lacks"


def phrase_loss(loss: Loss, *, has_own_writes: bool, has_lost_nothing: bool) -> LossPhrase:
    """Return the loss of a past promotion, given what was seen on the former primary since."""
    if has_own_writes and not loss.gtid_set:
        return LossPhrase.LATER_WRITES
    if loss.state == Loss.STATE_PROVEN_NONE:
        return LossPhrase.NOTHING_SO_FAR if loss.provisional else LossPhrase.NOTHING
    if has_lost_nothing:
        return LossPhrase.NONE_FOUND
    return LossPhrase.SOME if loss.gtid_set else LossPhrase.POSSIBLE


def name_loss(loss: Loss) -> str:
    if loss.state == Loss.STATE_UNKNOWN and (count := count_transactions(loss.gtid_set)):
        return f"{count} or more"
    return "none so far" if loss.provisional else _NAMES.get(loss.state, "not stated")


def summarize_loss(loss: Loss, *, is_found: bool) -> str:
    """Return a title for a possible loss, or for transactions that a comparison has found on one server only."""
    count = count_transactions(loss.gtid_set)
    amount = f"{count or 'some'} transaction{'s' * (count != 1)}"
    if is_found:
        return f"Found {amount} that the primary lacks"
    if count is None:
        return "Transactions may be lost"
    return f"Loss: up to {amount}" if loss.state == Loss.STATE_BOUNDED else f"Loss: {amount}, and possibly more"


def describe_loss(loss: Loss, former: str) -> str:
    """Return a loss with its transactions, or with the reason why it is not known."""
    if loss.state == Loss.STATE_PROVEN_NONE:
        return f"none so far; {former} is checked when it responds" if loss.provisional else "none"
    if loss.state != Loss.STATE_BOUNDED:
        amount = f"{describe_transactions(loss.gtid_set)}, and possibly more" if loss.gtid_set else "not known"
        return f"{amount}: {loss.proof.rstrip('.')}"
    count = count_lost(loss)
    amount = "some transactions" if count is None else f"up to {count} transaction{'s' * (count != 1)}"
    return f"{amount}, {abbreviated(loss.gtid_set, _MAX_GTID_SET)}"


def count_lost(loss: Loss) -> int | None:
    """Return the most transactions that are lost; None if that is unknown, or the record has only a part of the set."""
    if loss.state != Loss.STATE_BOUNDED:
        return 0 if loss.state == Loss.STATE_PROVEN_NONE else None
    return count_transactions(loss.gtid_set)


def count_transactions(gtid_set: str) -> int | None:
    """Return the size of a recorded set; None if it is empty or was shortened."""
    return GtidSet.recorded(gtid_set).or_empty().count() or None


def describe_transactions(gtid_set: str) -> str:
    """Return a recorded set with its size: `72 transactions (0-1-101-172)`."""
    count = count_transactions(gtid_set)
    return f"{count or 'some'} transaction{'s' * (count != 1)} ({abbreviated(gtid_set, _MAX_GTID_SET)})"

"""How the journal tells a cancellation by primacy from one by an operator."""

from typing import Final

PREEMPTED_BY: Final = "the recovery of "
"""The prefix of `cancelled_by` if a more urgent recovery cancelled the recovery, and not an operator."""

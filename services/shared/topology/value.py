"""Base class of the values that are copied with each reading of each server."""

from typing import Final

import msgspec
import msgspec.structs


class Value(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """An immutable value. Copying and comparing takes a tenth of the time of a frozen dataclass with many fields.

    Values never form reference cycles, so the garbage collector skips them: scanning 10,000 instances took 20 ms.
    """


altered: Final = msgspec.structs.replace
"""Return a copy with some fields changed, like `copy.replace`, but without a call in Python."""

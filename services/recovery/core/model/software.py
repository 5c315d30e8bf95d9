"""The parts of a server that an upgrade can change."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from services.shared.mysql.auth_plugins import AuthPlugin


@dataclass(frozen=True, slots=True)
class Software:
    """The plugins and options of a server.

    Attributes:
        variables: All global variables, by their names in lower case.
        options: The variables that come from an option file or the command line, and were not set since. MySQL 5.7
            does not report them.
    """

    auth_plugins: tuple[AuthPlugin, ...] = ()
    variables: Mapping[str, str] = field(default_factory=dict)
    options: frozenset[str] = frozenset()

"""The variables that primacy may put into an option file, with their permitted values, and the text of the file. Pure.

An option file can load code (`plugin_load`), run SQL (`init_file`) and move files, so this is a fixed list. A variable
that affects safety has only its safe value. Variables that the server's owner has no reason to delegate, such as
`bind_address`, are left out.
"""

import re
from collections.abc import Mapping
from typing import Final

from services.shared.mysql.durable_settings import safe_values_of
from services.shared.topology.server import Flavor

SECTION: Final = "[mysqld]"

_ON, _SWITCH = ("ON",), ("ON", "OFF")
_NEED_PRIMACY: Final[Mapping[str, tuple[str, ...] | range]] = {
    "read_only": _ON,
    "rpl_semi_sync_master_enabled": ("OFF",),
    "rpl_semi_sync_master_timeout": range(1, 2**40),
    "rpl_semi_sync_master_wait_no_slave": _ON,
    "rpl_semi_sync_master_wait_point": ("AFTER_SYNC",),
    "rpl_semi_sync_slave_enabled": _SWITCH,
    "slave_net_timeout": range(1, 61),
}
_PERMITTED: Final[Mapping[str, tuple[str, ...] | range]] = {
    **_NEED_PRIMACY,
    **{name: (value,) for name, value in safe_values_of(Flavor.MARIADB).items()},
    "binlog_expire_logs_seconds": ("604800",),
    "binlog_format": ("ROW",),
    "log_bin": ("binlog",),
    "log_slave_updates": _ON,
    "max_allowed_packet": range(2**20, 2**30 + 1),
    "max_connections": range(10, 100_001),
}
_NUMBER: Final = re.compile("[1-9][0-9]{0,12}")


def is_permitted(name: str, value: str) -> bool:
    """Return whether an agent may write this line."""
    values = _PERMITTED.get(name, ())
    if isinstance(values, range):
        return _NUMBER.fullmatch(value) is not None and int(value) in values
    return value in values


def permitted(options: Mapping[str, str]) -> dict[str, str]:
    """Return the options that an agent may write, sorted by name."""
    return {name: value for name, value in sorted(options.items()) if is_permitted(name, value)}


def unmanaged(options: Mapping[str, str]) -> dict[str, str]:
    """Return the options that a server can keep when primacy no longer opens its primary or attaches its replicas."""
    return {name: value for name, value in options.items() if name not in _NEED_PRIMACY}


def option_lines(options: Mapping[str, str]) -> tuple[str, ...]:
    """Return the lines of an option file: its section, then the options by name. The values are not checked."""
    return (SECTION, *(f"{name} = {value}" for name, value in sorted(options.items())))


def parse_options(text: str) -> dict[str, str]:
    """Return the permitted options in a text of `option_lines`; all other lines are ignored."""
    pairs = (line.partition(" = ") for line in text.split("\n"))
    return permitted({name: value for name, _, value in pairs})

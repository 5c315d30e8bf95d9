"""Gives a process the permissions of a server's user, who controls the paths of that server's files."""

import ctypes
import os
import pwd
import struct
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Final

from services.agent.errors import Refused

_CAPABILITY_HEADER: Final = struct.pack("Ii", 0x20080522, 0)
_NO_CAPABILITIES: Final = bytes(24)
"""The arguments of capset(2), in version 3."""


@contextmanager
def acting_as(user: str) -> Iterator[None]:
    """Let root have only the permissions of a user within a block; raise `Refused` if there is no such user."""
    if os.geteuid() != 0:
        yield
        return
    account = account_of(user)
    with ExitStack() as restore:
        restore.callback(os.setgroups, os.getgroups())
        os.setgroups(os.getgrouplist(user, account.pw_gid))
        restore.callback(os.setegid, os.getegid())
        os.setegid(account.pw_gid)
        restore.callback(os.seteuid, 0)
        os.seteuid(account.pw_uid)
        yield


def become(user: str) -> None:
    """Change the user of a process with one thread for good, and drop its capabilities; raise `Refused`, `OSError`."""
    account = account_of(user)
    os.initgroups(user, account.pw_gid)
    os.setresgid(*[account.pw_gid] * 3)
    os.setresuid(*[account.pw_uid] * 3)
    # Only root loses its capabilities with its user ID.
    if ctypes.CDLL(None, use_errno=True).capset(_CAPABILITY_HEADER, _NO_CAPABILITIES):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def account_of(user: str) -> pwd.struct_passwd:
    """Return the account of a user, or raise `Refused`."""
    try:
        return pwd.getpwnam(user)
    except KeyError:
        raise Refused(f"there is no user {user}; set the user of the server in agent.toml") from None

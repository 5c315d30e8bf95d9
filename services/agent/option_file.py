"""primacy's option file for a MariaDB server, which has no `SET PERSIST`.

Two processes share the work, so that the agent needs no write access to a file that the server or a client reads:

1. The agent checks the options that the leader sends, and stores them as a request in its own data directory.
2. `install_options.py` runs as root before each start of the server. It checks the request again, because the agent may
   be compromised, lets the server's program try it, and installs it.

A server reads its option files only at a start, so the delay has no effect. The installed file is therefore also the
one with which the running server has started.
"""

import os
import shutil
import stat
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import msgspec

from services.agent.errors import Refused
from services.agent.settings import AgentSettings, ServerSettings
from services.shared.mysql.option_file import is_permitted, parse_options
from services.shared.runtime.private_files import replace_file

DEFAULT_FILES: Final = (Path("/etc/mysql/mariadb.conf.d/zz-primacy.cnf"), Path("/etc/my.cnf.d/zz-primacy.cnf"))
"""On Debian and on Red Hat. The server reads a directory in the order of the names, and the last value wins."""
HEADER: Final = "# primacy replaces this file at each start of the server. Put your own settings into another file.\n"
_MAX_BYTES: Final = 8192


class Request(msgspec.Struct, frozen=True):
    """The options for the next start.

    Attributes:
        process: The process of the server that ran when they were requested; any later one should have them.
    """

    options: dict[str, str]
    process: str = ""


class OptionFile:
    """The installed file of one server, and the request for its next start. All methods block."""

    def __init__(self, server: ServerSettings, agent: AgentSettings) -> None:
        self.server = server
        self._is_only_server = len(agent.servers) == 1
        self.request_file = Path(agent.data_dir, f"options-{server.port}.json")

    @property
    def path(self) -> Path:
        """Where it is installed; raises `Refused`."""
        if self.server.option_file:
            return Path(self.server.option_file)
        usual = [file for file in DEFAULT_FILES if file.parent.is_dir()]
        if not (usual and self._is_only_server):  # All servers of a host may read the usual directory.
            raise Refused("set option_file in agent.toml to a new file in a directory that only this server reads")
        return usual[0]

    def installed(self) -> dict[str, str]:
        """Return the options in the file; raise `Refused` or `OSError`."""
        return read_installed(self.path)

    def requested(self) -> Request:
        """Return the request; without one, the installed options stay. Raises `Refused` or `OSError`."""
        try:
            request = msgspec.json.decode(_read_untrusted(self.request_file), type=Request)
        except FileNotFoundError:
            return Request(self.installed())
        except msgspec.DecodeError, UnicodeError, RecursionError:
            raise Refused(f"{self.request_file} is damaged; delete it") from None
        _require_permitted(request.options)
        return request

    def request(self, options: Mapping[str, str], process: str) -> None:
        """Store all options for the next start, or raise `Refused` or `OSError` and change nothing."""
        _require_permitted(options)
        replace_file(self.request_file, msgspec.json.encode(Request(dict(options), process)))


def find_program(server: ServerSettings) -> str | None:
    """Return the server's program, but never the one that the agent has learned: the agent could forge that."""
    return server.program or shutil.which("mariadbd") or shutil.which("/usr/libexec/mariadbd")


def _require_permitted(options: Mapping[str, str]) -> None:
    for name, value in sorted(options.items()):
        if not is_permitted(name, value):
            raise Refused(f"the option file may not have {name[:64]!a} = {value[:64]!a}")


def _read_untrusted(file: Path) -> bytes:
    """Return the start of a file that the agent controls. Root must not follow its link, or block on its pipe."""
    with os.fdopen(os.open(file, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as stream:
        if not stat.S_ISREG(os.fstat(stream.fileno()).st_mode):
            raise Refused(f"{file} is not a regular file; delete it")
        return stream.read(_MAX_BYTES)


def read_installed(path: Path) -> dict[str, str]:
    """Return the options in a file; none if it is missing. Raises `Refused` for a file of the administrator."""
    try:
        text = path.read_text(errors="replace")
    except FileNotFoundError:
        return {}
    if not text.startswith(HEADER):
        raise Refused(f"primacy has not written {path}; rename it, or set another option_file in agent.toml")
    return parse_options(text)

"""primacy's option file for a MariaDB server, which has no `SET PERSIST`.

Two processes share the work, so that the agent needs no write access to a file that the server or a client reads:

1. The agent checks the options that the leader sends, and stores them as a request in its own data directory.
2. `python -m services.agent.option_file [PORT]` runs as root before each start of the server, as an `ExecStartPre`. It
   checks the request again, because the agent may be compromised, lets the server's program try it, and installs it.

A server reads its option files only at a start, so the delay has no effect. The installed file is therefore also the
one with which the running server has started.

`python -m services.agent.option_file --remove` deletes the files of this host; the removal of the package runs it.
"""

from __future__ import annotations

import os
import pwd
import shutil
import stat
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

import msgspec

from services.agent.errors import Refused
from services.agent.settings import AgentSettings, ServerSettings, read_settings, settings_file
from services.shared.mysql.option_file import is_permitted, option_lines, parse_options, unmanaged
from services.shared.runtime.private_files import replace_file

_DEFAULT_FILES: Final = (Path("/etc/mysql/mariadb.conf.d/zz-primacy.cnf"), Path("/etc/my.cnf.d/zz-primacy.cnf"))
"""On Debian and on Red Hat. The server reads a directory in the order of the names, and the last value wins."""
_KEPT_NAME: Final = "zz-kept-settings.cnf"
_HEADER: Final = "# primacy replaces this file at each start of the server. Put your own settings into another file.\n"
_KEPT_HEADER: Final = "# Replication may depend on these settings, so they have stayed after the removal of primacy.\n"
_MAX_BYTES: Final = 8192
_CHECK_S: Final = 15.0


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
        self._server = server
        self._is_only_server = len(agent.servers) == 1
        self._request_file = Path(agent.data_dir, f"options-{server.port}.json")

    @property
    def path(self) -> Path:
        """Where it is installed; raises `Refused`."""
        if self._server.option_file:
            return Path(self._server.option_file)
        usual = [file for file in _DEFAULT_FILES if file.parent.is_dir()]
        if not (usual and self._is_only_server):  # All servers of a host may read the usual directory.
            raise Refused("set option_file in agent.toml to a new file in a directory that only this server reads")
        return usual[0]

    def installed(self) -> dict[str, str]:
        """Return the options in the file; raise `Refused` or `OSError`."""
        return _read_installed(self.path)

    def requested(self) -> Request:
        """Return the request; without one, the installed options stay. Raises `Refused` or `OSError`."""
        try:
            request = msgspec.json.decode(_read_untrusted(self._request_file), type=Request)
        except FileNotFoundError:
            return Request(self.installed())
        except (msgspec.DecodeError, UnicodeError, RecursionError):
            raise Refused(f"{self._request_file} is damaged; delete it") from None
        _require_permitted(request.options)
        return request

    def request(self, options: Mapping[str, str], process: str) -> None:
        """Store all options for the next start, or raise `Refused` or `OSError` and change nothing."""
        _require_permitted(options)
        replace_file(self._request_file, msgspec.json.encode(Request(dict(options), process)))

    def install(self) -> str:
        """Install the request as root; return what has changed. After `Refused` or `OSError`, the old file stays."""
        options, path = self.requested().options, self.path
        text = _HEADER + _text_of(options)
        if options == self.installed() and (not options or path.read_text() == text):
            return ""
        if not options:
            path.unlink()
            return f"deleted {path}"
        _check_start(self._server, text)
        replace_file(path, text.encode(), 0o644)
        return f"wrote {path}"

    def remove(self) -> str:
        """Delete the file and the request as root; return what was done. Raises `Refused` or `OSError`."""
        self._request_file.unlink(missing_ok=True)
        return _remove(Path(self._server.option_file)) if self._server.option_file else ""


def _require_permitted(options: Mapping[str, str]) -> None:
    for name, value in sorted(options.items()):
        if not is_permitted(name, value):
            raise Refused(f"the option file may not have {name[:64]!a} = {value[:64]!a}")


def _text_of(options: Mapping[str, str]) -> str:
    return "".join(f"{line}\n" for line in option_lines(options))


def _read_untrusted(file: Path) -> bytes:
    """Return the start of a file that the agent controls. Root must not follow its link, or block on its pipe."""
    with os.fdopen(os.open(file, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as stream:
        if not stat.S_ISREG(os.fstat(stream.fileno()).st_mode):
            raise Refused(f"{file} is not a regular file; delete it")
        return stream.read(_MAX_BYTES)


def _read_installed(path: Path) -> dict[str, str]:
    try:
        text = path.read_text(errors="replace")
    except FileNotFoundError:
        return {}
    if not text.startswith(_HEADER):
        raise Refused(f"primacy has not written {path}; rename it, or set another option_file in agent.toml")
    return parse_options(text)


def _check_start(server: ServerSettings, text: str) -> None:
    """Raise `Refused` unless the server's program accepts the option files of the host together with a text.

    With `--help --verbose`, MariaDB parses all options, loads its plugins, and exits. It also opens some files, so it
    gets an empty data directory. The program is never the one that the agent has learned: the agent could forge that.
    """
    program = server.program or shutil.which("mariadbd") or shutil.which("/usr/libexec/mariadbd")
    if program is None:
        raise Refused("mariadbd was not found; set program in agent.toml")
    try:
        account = pwd.getpwnam(server.trusted_user)
    except KeyError:
        raise Refused(f"there is no user {server.trusted_user}; set the user of the server in agent.toml") from None
    with tempfile.TemporaryDirectory(prefix="primacy-options-") as name:
        directory, candidate = Path(name), Path(name, "candidate.cnf")
        replace_file(candidate, text.encode(), 0o644)
        (data := directory / "data").mkdir()
        os.chown(data, account.pw_uid, account.pw_gid)
        directory.chmod(0o755)
        scratch = (f"--datadir={data}", f"--log-bin-index={data}/log.index", "--skip-log-error")
        try:
            result = subprocess.run(  # noqa: S603  No argument comes from the agent or a node.
                [program, f"--defaults-extra-file={candidate}", *scratch, "--help", "--verbose"],
                user=account.pw_uid,
                group=account.pw_gid,
                extra_groups=os.getgrouplist(account.pw_name, account.pw_gid) if os.geteuid() == 0 else None,
                cwd=data,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.PIPE,
                timeout=_CHECK_S,
                check=False,
            )
        except subprocess.TimeoutExpired:
            raise Refused(f"{program} has not checked its options within {_CHECK_S:g} s") from None
    if result.returncode:
        last_lines = " ".join(result.stderr.decode(errors="replace").splitlines()[-3:])
        raise Refused(f"{program} would not start with it: {last_lines}")


def _remove(path: Path) -> str:
    """Delete an installed file, and move the settings that need no primacy to a file of the administrator.

    For example, primacy has switched on the binary log of a replica, which is the primary by now. Without `log_bin`,
    its next restart would silently end replication.
    """
    if not path.exists():
        return ""
    outcome = f"deleted {path}, so the server no longer starts read-only because of primacy"
    if kept := unmanaged(_read_installed(path)):
        kept_file = path.with_name(_KEPT_NAME)
        earlier = kept_file.read_text() if kept_file.exists() else _KEPT_HEADER
        replace_file(kept_file, f"{earlier}\n{_text_of(kept)}".encode(), 0o644)
        outcome += f"; {kept_file} keeps {', '.join(kept)}"
    path.unlink()
    return outcome


def _update_files(settings: AgentSettings | None, arguments: list[str]) -> Iterator[str]:
    """Install the file of the server that starts, or remove the files that are not allowed; yield what was done."""
    is_removal = arguments == ["--remove"]
    uses_default = False
    if settings is not None:
        for server in settings.servers:
            file = OptionFile(server, settings)
            if is_removal or not server.allow_option_file:
                yield file.remove()
                continue
            uses_default |= not server.option_file or Path(server.option_file) in _DEFAULT_FILES
            if arguments == [str(server.port)] or (not arguments and len(settings.servers) == 1):
                yield file.install()
    if not uses_default:
        yield from map(_remove, _DEFAULT_FILES)


def main(arguments: list[str]) -> int:
    file = settings_file(os.environ)
    try:
        for outcome in filter(None, _update_files(read_settings(file) if file.exists() else None, arguments)):
            sys.stdout.write(f"primacy: {outcome}\n")
    except (Refused, OSError, ValueError) as error:
        sys.stdout.write(f"primacy: the option file stays as it is: {error}\n")
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

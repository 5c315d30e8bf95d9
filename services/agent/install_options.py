"""`python -m services.agent.install_options [PORT]`: installs the options that the agent has stored for a server.

systemd runs it as root, as an `ExecStartPre` of the server: see `option_file.py`. With `--remove`, it deletes the files
of this host instead; the removal of the package runs that.
"""

import os
import pwd
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

from services.agent.errors import Refused
from services.agent.option_file import DEFAULT_FILES, HEADER, OptionFile, find_program, read_installed
from services.agent.server_certificate import OPTION, certificate_file_of, needs_certificate, provide_certificate
from services.agent.settings import AgentSettings, ServerSettings, read_settings, settings_file
from services.agent.users import account_of
from services.shared.mysql.option_file import option_lines, unmanaged
from services.shared.runtime.private_files import replace_file

_KEPT_NAME: Final = "zz-kept-settings.cnf"
_KEPT_HEADER: Final = "# Replication may depend on these settings, so they have stayed after the removal of primacy.\n"
_CHECK_S: Final = 15.0


def install(file: OptionFile) -> str:
    """Install the request for a server; return what has changed. After `Refused` or `OSError`, the old file stays."""
    options, path = file.requested().options, file.path
    has_same_options = options == file.installed()
    options = options | _choose_tls_options(file.server, path)
    text = HEADER + _text_of(options)
    if has_same_options and (path.read_text() == text if path.exists() else not options):
        return ""
    if not options:
        path.unlink()
        return f"deleted {path}"
    _check_start(file.server, text)
    replace_file(path, text.encode(), 0o644)
    return f"wrote {path}"


def remove(file: OptionFile) -> str:
    """Delete the request for a server, and a file that its settings name; return what was done."""
    file.request_file.unlink(missing_ok=True)
    return _remove_file(Path(file.server.option_file)) if file.server.option_file else ""


def _text_of(options: Mapping[str, str]) -> str:
    return "".join(f"{line}\n" for line in option_lines(options))


def _run(
    program: str, account: pwd.struct_passwd, *arguments: str, directory: Path = Path("/")
) -> subprocess.CompletedProcess[str]:
    try:
        return subprocess.run(  # noqa: S603  No argument comes from the agent or a node.
            [program, *arguments],
            user=account.pw_uid,
            group=account.pw_gid,
            extra_groups=os.getgrouplist(account.pw_name, account.pw_gid) if os.geteuid() == 0 else None,
            cwd=directory,
            capture_output=True,
            errors="replace",
            timeout=_CHECK_S,
            check=False,
        )
    except subprocess.TimeoutExpired:
        raise Refused(f"{program} has not checked its options within {_CHECK_S:g} s") from None


def _choose_tls_options(server: ServerSettings, option_file: Path) -> dict[str, str]:
    """Return the option that gives a server primacy's certificate, and create that; none if it needs none."""
    if (program := find_program(server)) is None:
        return {}
    account, data, certificate = (
        account_of(server.trusted_user),
        Path(server.trusted_data_dir),
        certificate_file_of(option_file),
    )
    if data.exists() and data.stat().st_uid != account.pw_uid:
        return {}  # The server may run as another user, and would not start with a key that it cannot read.
    version, defaults = (_run(program, account, argument).stdout for argument in ("--version", "--print-defaults"))
    if not needs_certificate(version, defaults, certificate):
        return {}
    provide_certificate(certificate, account)
    return {OPTION: str(certificate)}


def _check_start(server: ServerSettings, text: str) -> None:
    """Raise `Refused` unless the server's program accepts the option files of the host together with a text.

    With `--help --verbose`, MariaDB parses all options, loads its plugins, and exits. It also opens some files, so it
    gets an empty data directory.
    """
    if (program := find_program(server)) is None:
        raise Refused("mariadbd was not found; set program in agent.toml")
    account = account_of(server.trusted_user)
    with tempfile.TemporaryDirectory(prefix="primacy-options-") as name:
        directory, candidate = Path(name), Path(name, "candidate.cnf")
        replace_file(candidate, text.encode(), 0o644)
        (data := directory / "data").mkdir()
        os.chown(data, account.pw_uid, account.pw_gid)
        directory.chmod(0o755)
        scratch = (f"--datadir={data}", f"--log-bin-index={data}/log.index", "--skip-log-error")
        extra_file = f"--defaults-extra-file={candidate}"
        result = _run(program, account, extra_file, *scratch, "--help", "--verbose", directory=data)
    if result.returncode:
        last_lines = " ".join(result.stderr.splitlines()[-3:])
        raise Refused(f"{program} would not start with it: {last_lines}")


def _remove_file(path: Path) -> str:
    """Delete an installed file, and move the settings that need no primacy to a file of the administrator.

    For example, primacy has switched on the binary log of a replica, which is the primary by now. Without `log_bin`,
    its next restart would silently end replication.
    """
    if not path.exists():
        return ""
    outcome = f"deleted {path}, so the server no longer starts read-only because of primacy"
    kept, certificate = unmanaged(read_installed(path)), certificate_file_of(path)
    if f"{OPTION} = {certificate}" in path.read_text().splitlines():  # Channels and clients may require TLS by now.
        kept[OPTION] = str(certificate)
    if kept:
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
                yield remove(file)
                continue
            uses_default |= not server.option_file or Path(server.option_file) in DEFAULT_FILES
            if arguments == [str(server.port)] or (not arguments and len(settings.servers) == 1):
                yield install(file)
    if not uses_default:
        yield from map(_remove_file, DEFAULT_FILES)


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

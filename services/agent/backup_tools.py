"""Runs the three programs of MariaDB that a copy needs. Methods block, and raise `Refused` or `OSError`."""

import os
import re
import shutil
import subprocess
import tempfile
import threading
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import IO, Final, NamedTuple

from services.agent.errors import Refused

PROGRAMS: Final = ("mariadb-backup", "mbstream", "mariadbd")
_PIPE_BYTES: Final = 1 << 20
_KEPT_LINES, _SHOWN_LINES, _MAX_LINE_LENGTH = 200, 2, 300
_METADATA: Final = ("xtrabackup_*", "mariadb_backup_*", "backup-my.cnf")
_DISABLE_EVENTS: Final = (
    "UPDATE mysql.event SET status = 'SLAVESIDE_DISABLED', modified = modified WHERE status = 'ENABLED'"
)
_NEXT_SUB_ID: Final = "SELECT COALESCE(MAX(sub_id), 0) + (1 << 32) INTO @sub_id FROM mysql.gtid_slave_pos"
"""The row with the highest `sub_id` is the position of its domain. The gap skips those of unfinished transactions."""


class Pipes(NamedTuple):
    """The standard input and output of a program."""

    input: IO[bytes]
    output: IO[bytes]


class BackupTools:
    """Runs one program at a time, from `PATH`. None reads the option files of the host."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._running: subprocess.Popen[bytes] | None = None
        self._is_stopped = False

    def stop(self) -> None:
        """Kill the running program, and start no other; thread-safe. A backup that awaits a lock ignores SIGTERM."""
        with self._lock:
            self._is_stopped = True
            if self._running is not None:
                self._running.kill()
                self._running.wait()

    def version(self) -> str:
        """Return the version of `mariadb-backup`, such as `10.11.6`, if all programs are installed."""
        for program in PROGRAMS:
            if shutil.which(program) is None:
                raise Refused(f"{program} is not on the agent's PATH; install MariaDB's server and backup packages")
        command = ("mariadb-backup", "--no-defaults", "--version")
        result = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)  # noqa: S603
        if match := re.search(r"(\d+\.\d+\.\d+)(-\d+)?-MariaDB", result.stdout + result.stderr):
            return match[1]
        raise Refused(f"mariadb-backup shows no version: {result.stderr[-_MAX_LINE_LENGTH:]}")

    def backup(self, host: str, port: int, user: str, password: str) -> AbstractContextManager[Pipes]:
        """Stream a backup of a server of this host to the output."""
        login = f"--host={host}", f"--port={port}", f"--user={user}", "--ssl", "--skip-ssl-verify-server-cert"
        options = "--no-defaults", "--backup", "--stream=xbstream", f"--target-dir={tempfile.gettempdir()}"
        return self._run("mariadb-backup", *options, *login, MYSQL_PWD=password)

    def extract(self, target: Path) -> AbstractContextManager[Pipes]:
        """Write the files of the stream at the input."""
        return self._run("mbstream", "--extract", f"--directory={target}")

    def prepare(self, backup: Path) -> tuple[str, int]:
        """Apply the redo log of a backup; return its file and offset in the binary log of the donor.

        The GTIDs beside them lack a domain whose last transaction has another server ID than the donor.
        """
        with self._run("mariadb-backup", "--no-defaults", "--prepare", f"--target-dir={backup}"):
            pass
        for info in backup.glob("*_binlog_info"):
            file, offset, *_ = info.read_text().split("\t")
            return file, int(offset)
        raise Refused("the backup has no position in a binary log")

    def make_replica(self, backup: Path, position: Sequence[str]) -> None:
        """Set `gtid_slave_pos` of a prepared backup to some valid GTIDs, and disable its events, without a port."""
        insert = "INSERT INTO mysql.gtid_slave_pos (domain_id, server_id, seq_no, sub_id) VALUES"
        rows = (f"{insert} ({gtid.replace('-', ', ')}, @sub_id + {index})" for index, gtid in enumerate(position))
        with self._run(
            *("mariadbd", f"--defaults-file={backup}/backup-my.cnf", "--bootstrap", f"--datadir={backup}"),
            *("--innodb-undo-directory=.", "--innodb-log-file-size=16M", f"--tmpdir={backup.parent}"),
            *("--skip-innodb-buffer-pool-load-at-startup", "--skip-innodb-buffer-pool-dump-at-shutdown"),
        ) as server:
            server.input.write("".join(f"{line};\n" for line in (_DISABLE_EVENTS, _NEXT_SUB_ID, *rows)).encode())
        for file in [file for pattern in _METADATA for file in backup.glob(pattern) if file.is_file()]:
            file.unlink()

    @contextmanager
    def _run(self, *command: str, **variables: str) -> Iterator[Pipes]:
        """Run a program until it ends after the block, and raise `Refused` if it fails. An exception kills it."""
        pipe, messages = subprocess.PIPE, deque[bytes](maxlen=_KEPT_LINES)
        with self._lock:
            if self._is_stopped:
                raise Refused("the copy has ended")
            self._running = process = subprocess.Popen(  # noqa: S603
                command, stdin=pipe, stdout=pipe, stderr=pipe, env=os.environ | variables, pipesize=_PIPE_BYTES
            )
        assert process.stdin is not None
        assert process.stdout is not None
        reader = threading.Thread(target=messages.extend, args=(process.stderr,), daemon=True)
        reader.start()
        try:
            yield Pipes(process.stdin, process.stdout)
            process.stdin.close()
            process.wait()
        except BrokenPipeError:  # The program has ended, and its messages have the cause.
            if not process.wait():
                raise
        finally:
            process.kill()
        if process.returncode:
            reader.join()
            raise Refused(f"{command[0]} has failed with status {process.returncode}: {_summary(messages)}")


def _summary(messages: Sequence[bytes]) -> str:
    """Return the lines of a program that are most likely to name the cause of its failure."""
    lines = [line.decode(errors="replace").strip()[-_MAX_LINE_LENGTH:] for line in messages]
    errors = [line for line in lines if re.search(r"(?i)\b(error|errcode|errno|failed)\b", line)]
    return " ".join(errors[:_SHOWN_LINES] or lines[-_SHOWN_LINES:])

"""Initialised data directories, made once per server version and copied for each instance."""

import shutil
import subprocess
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from lab.accounts import Credentials, account_statements
from lab.cache import cache_directory, made_once
from lab.distribution import Distribution
from lab.errors import LabError
from lab.options import user_options
from lab.packages import Progress
from services.shared.topology.server import Flavor

_SCHEMA: Final = 15
"""Raise it when accounts, tables or file sizes of the template change."""

_TIMEOUT_S: Final = 120
_SIZE: Final = {Flavor.MYSQL: "--innodb-redo-log-capacity=16M", Flavor.MARIADB: "--innodb-log-file-size=16M"}
_MARIADB_SYSTEM_TABLES: Final = (  # They begin with `mysql_` or `mariadb_`.
    "*_system_tables.sql",
    "*_performance_tables.sql",
    "*_system_tables_data.sql",
    "maria_add_gis_sp_bootstrap.sql",
    "*_sys_schema.sql",
)


@dataclass(frozen=True, slots=True)
class Template:
    """A data directory to copy: accounts and tables of the lab, no binary log, an empty GTID set, no identity.

    The accounts are the same in all templates, so that servers of different versions replicate from each other.
    """

    directory: Path

    @property
    def data(self) -> Path:
        """The directory to copy."""
        return self.directory / "data"

    @property
    def credentials_file(self) -> Path:
        """Where `Credentials.load` finds the accounts."""
        return cache_directory() / f"accounts-{_SCHEMA}" / "credentials.json"

    @property
    def credentials(self) -> Credentials:
        """The accounts in it."""
        return Credentials.load(self.credentials_file)


def find_template(distribution: Distribution, progress: Progress = lambda line: None) -> Template:
    """Return the template of `distribution`, made if absent.

    Raises:
        LabError: The server cannot initialise a data directory.
    """
    name = f"template-{distribution.flavor.value}-{distribution.version}-{_SCHEMA}"
    directory = cache_directory() / name
    with made_once(directory) as scratch:
        if scratch:
            progress(f"{distribution.flavor.value} {distribution.version}: preparing a data directory")
            _make(distribution, Template(scratch))
    return Template(directory)


def _make(distribution: Distribution, template: Template) -> None:
    data = template.directory / "initial"
    data.mkdir(mode=0o750)
    statements = account_statements(distribution.flavor, distribution.numbers, _credentials(template))
    if distribution.flavor is Flavor.MYSQL:
        _initialize_mysql(distribution, data, statements)
    else:
        _initialize_mariadb(distribution, data, statements)
    # Most of a new data directory is zeros: as holes they cost the copies neither time nor disk.
    subprocess.run(["cp", "--archive", "--sparse=always", data, template.data], check=True, timeout=_TIMEOUT_S)
    shutil.rmtree(data)


def _credentials(template: Template) -> Credentials:
    with made_once(template.credentials_file.parent) as scratch:
        if scratch:
            Credentials.generate().save(scratch / template.credentials_file.name)
    return template.credentials


def _initialize_mysql(distribution: Distribution, data: Path, statements: tuple[str, ...]) -> None:
    script = data.parent / "init.sql"
    script.touch(mode=0o600)
    # The binary log is off while a server initialises, so none of this is in a GTID set.
    script.write_text("".join(f"{line};\n" for line in (*statements, "DROP USER 'root'@'localhost'")))
    _run(distribution, data, "--initialize-insecure", f"--init-file={script}", "--secure-file-priv=NULL")
    script.unlink()
    (data / "auto.cnf").unlink()  # Has the server's UUID; each copy gets one of its own.


def _initialize_mariadb(distribution: Distribution, data: Path, statements: tuple[str, ...]) -> None:
    """Do what mariadb-install-db does, without the shell."""
    (data / "mysql").mkdir(mode=0o750)
    script = "\n".join(
        (
            "use mysql;",
            *(next(distribution.share.glob(name)).read_text(encoding="utf-8") for name in _MARIADB_SYSTEM_TABLES),
            "DELETE FROM mysql.global_priv WHERE User IN ('root', '');",
            "FLUSH PRIVILEGES;",
            *(f"{line};" for line in statements),
            "",
        )
    )
    _run(distribution, data, "--bootstrap", script=script)


def _run(distribution: Distribution, data: Path, *mode: str, script: str = "") -> None:
    done = subprocess.run(
        [
            *distribution.program,
            "--no-defaults",
            *mode,
            *user_options(),
            *distribution.directory_options,
            f"--datadir={data}",
            "--innodb-buffer-pool-size=16M",
            distribution.worded(_SIZE[distribution.flavor]),
        ],
        input=script,
        capture_output=True,
        text=True,
        timeout=_TIMEOUT_S,
        check=False,
    )
    if done.returncode != 0 or "ERROR: " in done.stderr:
        complaints = [line for line in done.stderr.splitlines() if "error" in line.lower()]
        raise LabError("initialising a data directory failed:\n" + "\n".join(complaints[-12:]))

"""`python -m tests.staging_included docker compose`: use staging as docs/how-to/staging.md says, from other folders.

`MYSQL_IMAGES` replaces the images on which the example runs. The other checks use the first one.
"""

import contextlib
import gzip
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Final

from tests.install.page import REPOSITORY, text_of

_PAGE: Final = "how-to/staging.md"
_DUMP: Final = """\
\ufeffSET @MYSQLDUMP_TEMP_LOG_BIN = @@SESSION.SQL_LOG_BIN;
SET @@SESSION.SQL_LOG_BIN= 0;
SET @@GLOBAL.GTID_PURGED=/*!80000 '+'*/ '3e11fa47-71ca-11e1-9e33-c80aa9429562:1-5,
4e11fa47-71ca-11e1-9e33-c80aa9429562:1-7';
CREATE TABLE invoices (id CHAR(36) PRIMARY KEY, item VARCHAR(20)) CHARACTER SET utf8mb4;
INSERT INTO invoices VALUES (UUID(), 'Café ☕');
SET @@SESSION.SQL_LOG_BIN = @MYSQLDUMP_TEMP_LOG_BIN;
""".replace("\n", "\r\n")
"""A dump of a server with GTIDs, after an editor on Windows has saved it."""


class Project:
    """A copy of the example, beside a link to the repository."""

    def __init__(self, directory: Path, compose: Sequence[str], image: str) -> None:
        self.directory = directory
        self._compose = shlex.join(compose)
        self._environment = {**os.environ, "MYSQL_IMAGE": image, "PRIMACY_DIR": "../primacy"}

    def run(self, script: str, *, succeeds: bool = True) -> str:
        result = subprocess.run(
            ["bash", "-c", script.replace("docker compose", self._compose), "./script"],
            cwd=self.directory,
            env=self._environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
        )
        assert (result.returncode == 0) == succeeds, f"{script}:\n{result.stdout}{result.stderr}"
        return result.stdout

    def query(self, port: int, statement: str) -> str:
        """Return the result of a statement that the application's account sends through HAProxy."""
        query = f"sql -NB -h haproxy -P {port} -u app app -e {shlex.quote(statement)}"
        # HAProxy holds a connection for 10 s, and a failover on a busy host may take longer.
        client = f". /etc/primacy/server.sh; for _ in {{1..60}}; do {query} && exit; sleep 1; done; exit 1"
        return self.run(f"docker compose exec -T mysql2 bash -c {shlex.quote(client)}").strip()


@contextlib.contextmanager
def _project(compose: Sequence[str], image: str) -> Iterator[Project]:
    with tempfile.TemporaryDirectory() as parent:
        (Path(parent) / "primacy").symlink_to(REPOSITORY)
        project = Project(shutil.copytree(REPOSITORY / "examples/staging", Path(parent) / "included"), compose, image)
        try:
            yield project
        except AssertionError:
            print(project.run("docker compose logs --tail=20"))
            raise
        finally:
            project.run("docker compose down --volumes --timeout=1")


def check_example(project: Project) -> None:
    output = project.run((project.directory / "test-failover.sh").read_text(encoding="utf-8"))
    assert re.search(r"all \d+ committed orders exist", output), output


def check_second_cluster(project: Project) -> None:
    """Add the cluster of the page, with a dump as its seed, and fail it over."""
    services, variable = re.findall(r"^```\w*\n(.*?)^```", text_of(_PAGE, "Add a second cluster"), re.M | re.DOTALL)
    for name, text in (("compose.yaml", services.removeprefix("services:\n")), (".env", variable)):
        with (project.directory / name).open("a", encoding="utf-8") as file:
            file.write(text)
    (project.directory / "billing-seed").mkdir()
    (project.directory / "billing-seed/a dump.sql.gz").write_bytes(gzip.compress(_DUMP.encode()))

    project.run("docker compose up --build --wait")
    assert project.query(3306, "SELECT @@hostname, CHAR_LENGTH(name) FROM products") == "mysql1\t10"
    assert project.query(3309, "SELECT @@hostname, item FROM invoices") == "billing2\tCafé ☕"
    invoice_id = project.query(3308, "SELECT id FROM invoices")
    project.run("docker compose kill billing1")
    assert project.query(3308, "SELECT @@hostname, id FROM invoices") == f"billing2\t{invoice_id}"


def check_faulty_seed(project: Project) -> None:
    (project.directory / "seed/3-typo.sql").write_text("INSERT INTO prodcts VALUES (2, 'Tea');", encoding="utf-8")
    for _ in range(2):  # The second start must not serve the part that was loaded.
        project.run("docker compose up --wait", succeeds=False)
    assert re.search(r"loading /seed/3-typo.sql\n.*ERROR 1146", project.run("docker compose logs mysql1"))


def main(compose: Sequence[str]) -> None:
    images = os.environ.get("MYSQL_IMAGES", "mysql:8.0 mariadb:11.8").split()
    checks: list[tuple[Callable[[Project], None], str]] = [(check_example, image) for image in images]
    for check, image in (*checks, (check_second_cluster, images[0]), (check_faulty_seed, images[0])):
        start_s = time.monotonic()
        with _project(compose, image) as project:
            check(project)
        print(f"{check.__name__} has passed on {image} in {time.monotonic() - start_s:.0f} s", flush=True)


if __name__ == "__main__":
    main(sys.argv[1:])

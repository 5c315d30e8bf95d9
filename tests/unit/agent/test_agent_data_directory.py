import itertools
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from services.agent.data_directory import DataDirectory

ENGINE = ("ibdata1", "ib_logfile0", "aria_log_control", "mysql/user.frm")
OLD = (*ENGINE, "undo001", "master.info", "gone/db.opt", "logs/bin.000007", "logs/bin.000007.idx")
KEPT = ("server.key", "ssl/ca.pem", "mysql_upgrade_info", "db1.err")
NEW = (*ENGINE, "shop/orders.ibd")


def write(directory: Path, names: tuple[str, ...], content: str) -> None:
    for name in names:
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(content)


def scheduled(path: Path) -> DataDirectory:
    directory = DataDirectory(path)
    write(path, (*OLD, *KEPT), "old")
    write(path, ("logs/bin.index",), "logs/bin.000007\n")
    write(directory.staged, (*NEW, "ssl/db.opt", "logs/db.opt"), "new")
    directory.schedule_swap(path / "logs/bin.index", path / "logs/bin.000007", ["0-1-5", "0-2-9"])
    return directory


def content(directory: DataDirectory) -> dict[str, str]:
    files = (file for file in directory.path.rglob("*") if file.is_file() and directory.workspace not in file.parents)
    return {str(file.relative_to(directory.path)): file.read_text() for file in files}


def test_interrupted_swap_admits_no_start_on_mixed_files_and_resumes(tmp_path: Path) -> None:
    new = dict.fromkeys(KEPT, "old") | dict.fromkeys(NEW, "new") | {"logs/bin.state": "0-1-5\n0-2-9\n"}
    crashes: Iterator[bool] = iter(())

    def crash(event: str, _: object) -> None:
        if event in ("os.rename", "os.remove", "os.mkdir", "os.symlink") and next(crashes, False):
            raise InterruptedError

    sys.addaudithook(crash)
    for change_count in itertools.count():
        directory, outcome = scheduled(tmp_path / str(change_count)), ""
        old, crashes = content(directory), iter([False] * change_count + [True])
        with suppress(InterruptedError):
            outcome = directory.swap()
        crashes = iter(())
        assert (directory.path / "logs/bin.index").is_symlink() or content(directory) in (old, new)
        directory.swap()
        assert content(directory) == new
        if outcome:
            break
    assert change_count > len(OLD)


@pytest.mark.parametrize("changed", ["logs/bin.000007", "logs/bin.index"])
def test_server_that_has_run_since_the_order_keeps_its_data(tmp_path: Path, changed: str) -> None:
    directory = scheduled(tmp_path)
    write(tmp_path, (changed,), "logs/bin.000008\n")
    before = content(directory)
    assert "keeps its data" in directory.swap()
    assert (content(directory), directory.was_swapped) == (before, False)


def test_tables_outside_the_data_directory_are_found(tmp_path: Path) -> None:
    write(tmp_path, ("data/shop/db.opt", "data/shop/far.isl", "disk/db.opt"), "")
    (tmp_path / "data/linked").symlink_to(tmp_path / "disk")
    open_files = [f"{tmp_path}/data/ibdata1", "/fast/ib_logfile0", "/var/log/mysql/bin.000001"]
    elsewhere = DataDirectory(tmp_path / "data").files_elsewhere(open_files)
    assert {file.name for file in elsewhere} == {"far.isl", "linked", "ib_logfile0"}

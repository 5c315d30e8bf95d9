"""What the next start of a MariaDB server would read."""

import os
import re
import shlex
from pathlib import Path

import pytest

from lab import Flavor
from lab.distribution import find_distribution
from services.agent.errors import Refused
from services.agent.next_start import Launch, installs_options, why_writable

ON, OFF = "[mysqld]\nread_only = ON\n", "[mysqld]\nread_only = OFF\n"
CASES = {
    "no setting": ({}, (), False),
    "in the file of the agent": ({"zz-primacy.cnf": ON}, (), True),
    "an earlier file": ({"50-server.cnf": OFF, "zz-primacy.cnf": ON}, (), True),
    "a later file": ({"zz-primacy.cnf": ON, "zzz.cnf": "[mariadbd]\nloose-read-only=0 # why\n"}, (), False),
    "skipped": ({"zz-primacy.cnf": ON, "zzz.cnf": "[Server]\n  skip_read_only\n"}, (), False),
    "no boolean": ({"a.cnf": "[mysqld]\nread_only = yes\n"}, (), False),
    "quoted": ({"a.cnf": '[mariadb]\nread_only = "true"\n'}, (), True),
    "without a value": ({"a.cnf": "[mysqld]\nread-only\n"}, (), True),
    "a comment": ({"a.cnf": "[mysqld]\n#read_only = ON\n;read_only\n"}, (), False),
    "a disabled file": ({"zz-primacy.cnf.off": ON}, (), False),
    "other variables": ({"a.cnf": f"{ON}innodb_read_only = 0\ntransaction_read_only = 0\n"}, (), True),
    "other programs": ({"a.cnf": f"{ON}[mysqld_safe]\nread_only = 0\n[mysqld.b]\nread_only = 0\n"}, (), True),
    "its suffix": ({"a.cnf": f"{ON}[mysqld.b]\nread_only = 0\n"}, ("--defaults-group-suffix=.b",), False),
    "the group of another version": ({"a.cnf": "[mariadb-10.5]\nread_only = ON\n"}, (), False),
    "an abbreviation": ({"zz-primacy.cnf": ON, "zzz.cnf": "[mysqld]\nread-o = 0\n"}, (), False),
    "an abbreviation on its command line": ({"zz-primacy.cnf": ON}, ("--skip-read-on",), False),
    "its command line": ({"zz-primacy.cnf": ON}, ("--read-only=OFF",), False),
}


def launch_with(directory: Path, files: dict[str, str], arguments: tuple[str, ...] = ()) -> Launch:
    (directory / "conf.d").mkdir()
    (directory / "my.cnf").write_text(f"[client]\n!includedir {directory}/conf.d/\n")
    for name, text in files.items():
        (directory / "conf.d" / name).write_text(text)
    return Launch((f"--defaults-file={directory}/my.cnf", *arguments))


@pytest.fixture(scope="module")
def program(tmp_path_factory):
    file = tmp_path_factory.mktemp("bin") / "mariadbd"
    file.write_text(f'#!/bin/sh\nexec {shlex.join(find_distribution(Flavor.MARIADB).program)} "$@"\n')
    file.chmod(0o755)
    return str(file)


@pytest.mark.parametrize("name", CASES)
def test_last_setting_that_the_server_reads_counts(name, program, tmp_path):
    files, arguments, is_read_only = CASES[name]
    assert (not why_writable(program, launch_with(tmp_path, files, arguments))) is is_read_only


def test_file_that_is_still_to_be_installed_counts_if_the_server_reads_its_directory(program, tmp_path):
    launch, pending = launch_with(tmp_path, {}), tmp_path / "conf.d/zz-primacy.cnf"
    (tmp_path / "other.d").mkdir()
    assert not why_writable(program, launch, pending)
    assert why_writable(program, launch, tmp_path / "other.d/zz-primacy.cnf"), "nothing includes it"
    assert why_writable(program, launch, tmp_path / "zz-primacy.cnf"), "a file beside it is read, but not the directory"
    (tmp_path / "conf.d/zzz.cnf").write_text(OFF)
    assert why_writable(program, launch, pending) == "an option file switches read_only off with `read_only=OFF`"


def test_environment_of_the_process_selects_its_groups(program, tmp_path):
    launch = launch_with(tmp_path, {"a.cnf": f"{ON}[mysqld.b]\nread_only = 0\n"})
    assert why_writable(program, Launch(launch.arguments, {"MYSQL_GROUP_SUFFIX": ".b"}))


def test_other_options_of_the_server_never_reach_the_program(program, tmp_path):
    launch = launch_with(tmp_path, {"a.cnf": f"{ON}no_such_option\n"}, ("--plugin-load=missing.so", "--nor-this"))
    assert not why_writable(program, launch)


def test_missing_option_file_is_a_problem(program, tmp_path):
    with pytest.raises(Refused, match="so may the next start"):
        why_writable(program, Launch((f"--defaults-file={tmp_path}/missing.cnf",)))


PACKAGED = {"usr/lib/mariadb.service.d/50-primacy.conf": Path("deploy/systemd/mariadb.conf").read_text()}
INSTALL = "[Service]\nExecStartPre=-+python3 -m services.agent.install_options"


@pytest.mark.parametrize(
    ("unit", "files", "is_only_server", "expected"),
    [
        pytest.param("mariadb.service", PACKAGED, True, True, id="package"),
        pytest.param("mariadb.service", PACKAGED, False, False, id="several servers need a port"),
        pytest.param("db.service", PACKAGED, True, False, id="other unit"),
        pytest.param("", PACKAGED, True, False, id="no unit"),
        pytest.param(
            "mariadb.service", PACKAGED | {"etc/mariadb.service.d/50-primacy.conf": ""}, True, False, id="masked"
        ),
        pytest.param(
            "mariadb.service",
            PACKAGED | {"etc/mariadb.service.d/override.conf": "ExecStartPre=\n"},
            True,
            False,
            id="reset",
        ),
        pytest.param("db.service", {"etc/db.service": f"{INSTALL} 3306\nExecStartPre=true"}, False, True, id="own"),
        pytest.param("db.service", {"etc/db.service": f"{INSTALL} 3307"}, False, False, id="other port"),
        pytest.param("db@3306.service", {"etc/db@.service.d/a.conf": f"{INSTALL} %i"}, False, True, id="template"),
    ],
)
def test_unit_must_install_the_options_of_this_server(unit, files, is_only_server, expected, tmp_path):
    for name, text in files.items():
        file = tmp_path / re.sub("^(etc|usr/lib)", r"\1/systemd/system", name)
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
    assert installs_options(Launch((), unit=unit, root=tmp_path), 3306, is_only_server=is_only_server) is expected


def test_launch_of_a_running_process_is_read():
    assert Launch.of(os.getpid()).environment["PATH"]

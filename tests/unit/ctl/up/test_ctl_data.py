"""The data directory belongs to one suite, and to one process at a time."""

import socket
from copy import replace
from pathlib import Path

import pytest

from services.ctl.app import app
from services.ctl.failure import CtlError, Exit
from services.ctl.up.layout import (
    SuiteOptions,
    check_password_file,
    check_ports,
    check_shape,
    claimed,
    suite_services,
)


def test_directory_is_made_for_its_owner_alone(tmp_path: Path) -> None:
    options = SuiteOptions(tmp_path / "new" / "data")

    with claimed(options):
        assert (options.data.stat().st_mode & 0o077) == 0


def test_second_process_is_refused_while_the_first_holds_it(tmp_path: Path) -> None:
    options = SuiteOptions(tmp_path)

    with claimed(options), pytest.raises(CtlError, match="another `primacy up`"), claimed(options):
        pass
    with claimed(options):
        pass


def test_suite_of_another_shape_is_refused(tmp_path: Path) -> None:
    options = SuiteOptions(tmp_path, node_count=3)
    check_shape(options)

    with pytest.raises(CtlError, match="--nodes 3 --base-port 14051"):
        check_shape(replace(options, node_count=1))


def test_directory_with_an_unreadable_shape_is_refused(tmp_path: Path) -> None:
    (tmp_path / "suite.json").write_text("{", encoding="utf-8")

    with pytest.raises(CtlError, match="other members"):
        check_shape(SuiteOptions(tmp_path))


def test_directory_that_cannot_be_made_is_refused(tmp_path: Path) -> None:
    (tmp_path / "file").touch()

    with pytest.raises(CtlError, match="--data") as refusal, claimed(SuiteOptions(tmp_path / "file" / "below")):
        pass
    assert refusal.value.exit_code is Exit.REFUSED


def test_taken_port_is_named(tmp_path: Path) -> None:
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        listener.listen()
        port = listener.getsockname()[1]
        specs = [replace(suite_services(SuiteOptions(tmp_path))[0], ports=(port,))]

        with pytest.raises(CtlError, match=f"port {port} of node1 consensus is in use"):
            check_ports(specs)
    check_ports(specs)


def test_directory_is_not_bound_to_a_port_that_was_in_use(tmp_path: Path) -> None:
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        listener.listen()
        port = listener.getsockname()[1]

        with pytest.raises(CtlError, match="choose another --base-port"):
            app(["up", "--data", str(tmp_path), "--base-port", str(port)])
    check_shape(SuiteOptions(tmp_path, base_port=port + 100))


def test_missing_password_file_is_a_usage_error(tmp_path: Path) -> None:
    with pytest.raises(CtlError, match="No such file") as refusal:
        check_password_file("--reader-password-file", tmp_path / "missing")
    assert "--reader-password-file" in str(refusal.value)
    assert refusal.value.exit_code is Exit.USAGE

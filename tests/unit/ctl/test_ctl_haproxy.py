"""The HAProxy configuration that `primacy router haproxy` prints."""

import contextlib
import os
import pwd
from pathlib import Path

import pytest

from lab.nodes.command_line import primacy
from services.ctl.__main__ import run
from services.ctl.commands.routing import give_directory, restored_on_failure
from services.ctl.failure import CtlError, Exit
from services.ctl.views.haproxy import STATE_FILE, USER, Gateways, RoutedCluster, configuration
from services.shared.runtime.private_files import replace_file

EXAMPLE = Path(__file__).parents[3] / "examples/haproxy/haproxy.cfg"
GATEWAYS = Gateways(("node1:14056", "node2:14056", "node3:14056"), 14059)


def made(name: str = "shop", gateways: Gateways = GATEWAYS, hosts: tuple[str, ...] = ("db1", "db2", "db3")) -> str:
    cluster = RoutedCluster(name, tuple((host, 3306) for host in hosts))
    return configuration(gateways, [cluster], "127.0.0.1:3306", "10s", STATE_FILE, user=USER)


def test_example_is_what_the_command_prints() -> None:
    assert EXAMPLE.read_text(encoding="utf-8") == made()


def test_names_are_quoted_for_haproxy() -> None:
    text = made("my shop/eu", hosts=("::1",))
    assert "frontend my_shop_eu\n" in text
    assert "PRIMACY_CLUSTERS my_shop_eu=my%20shop%2Feu\n" in text
    assert "server ::1:3306 [::1]:3306\n" in text


def test_gateways_with_tls_are_verified() -> None:
    text = made(gateways=Gateways(("node1:14056",), 1, " ssl verify required ca-file ca.pem crt haproxy.pem"))
    assert "server node1 node1:14056 ssl verify required ca-file ca.pem crt haproxy.pem\n" in text


async def test_named_gateways_need_no_node_and_are_followed_in_dns() -> None:
    done = await primacy("router", "haproxy", "shop", "--gateway", "a.db:14056", "--gateway", "b.db:14056", "--user=")
    assert done.code == 0, done.err
    assert "\n    user " not in done.out
    assert "server node2 b.db:14056 resolvers gateways\n" in done.out
    assert "\nresolvers gateways\n" in done.out


@pytest.mark.parametrize(
    ("present", "problem"),
    [
        pytest.param("global\n  daemon\ndefaults\n  mode http\n", "give the --token", id="of-the-package"),
        pytest.param(made(), "give the --token", id="generated"),
        pytest.param("global\nfrontend web\n  bind :80\n", "has listeners of its own", id="in-use"),
    ],
)
def test_join_replaces_no_configuration_that_serves_something_else(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], present: str, problem: str
) -> None:
    (tmp_path / "haproxy.cfg").write_text(present)
    assert run(["router", "join", "db-a", "shop", "--directory", str(tmp_path)]) != 0
    assert problem in capsys.readouterr().err
    assert [file.read_text() for file in tmp_path.iterdir()] == [present]


def test_files_are_restored_after_a_failure(tmp_path: Path) -> None:
    present, new = tmp_path / "haproxy.cfg", tmp_path / "primacy.lua"
    replace_file(present, b"former", 0o640)
    with contextlib.suppress(CtlError), restored_on_failure(present, new):
        for file in (present, new):
            replace_file(file, b"rejected")
        raise CtlError("the reload has failed", Exit.UNAVAILABLE)
    assert [(file.read_bytes(), file.stat().st_mode & 0o777) for file in tmp_path.iterdir()] == [(b"former", 0o640)]


def test_directory_of_the_routes_is_given_to_an_existing_user(tmp_path: Path) -> None:
    user = pwd.getpwuid(os.geteuid()) if os.geteuid() else pwd.getpwnam("nobody")  # Only root can give files away.
    directory = tmp_path / "haproxy"
    give_directory(directory, user.pw_name)
    assert directory.stat().st_uid == user.pw_uid
    with pytest.raises(CtlError, match="there is no user no-such-user"):
        give_directory(directory, "no-such-user")

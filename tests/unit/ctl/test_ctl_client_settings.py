"""The settings with which the command line calls the nodes."""

from datetime import timedelta
from pathlib import Path

import pytest

from services.ctl.certificates import Authority
from services.ctl.client_settings import KEYS, ClientSettings, read_client_settings
from services.ctl.settings import CtlSettings
from services.shared.runtime.config.configuration import setting_keys
from services.shared.runtime.config.nodes import NodeAddress


def environment(directory: Path, *lines: str) -> dict[str, str]:
    (directory / "primacy.toml").write_text("\n".join(lines))
    return {"PRIMACY_CONFIG": str(directory / "primacy.toml")}


def test_each_setting_is_known() -> None:
    assert setting_keys(CtlSettings) == KEYS


@pytest.mark.parametrize(
    ("line", "problem"),
    [
        ('adress = "db1"', "adress: unknown setting; did you mean address?"),
        ('address = "db1:99999"', "address: "),
        ('ctl.token_file = "/absent/file"', "ctl.token_file: /absent/file cannot be read"),
        ('tls.ca_file = "/absent/file"', "tls: set all of"),
    ],
)
def test_mistake_is_named_with_its_place(line, problem, tmp_path, capsys) -> None:
    with pytest.raises(SystemExit, match="78"):
        read_client_settings(environment(tmp_path, line))
    assert f"primacy.toml:1: {problem}" in capsys.readouterr().err


def test_mistake_in_a_setting_that_no_call_needs_does_not_stop_a_command(tmp_path) -> None:
    assert read_client_settings(environment(tmp_path, 'log_level = "loud"')) == ClientSettings()


def test_file_of_an_installed_node_is_read(tmp_path: Path) -> None:
    files = Authority.create(tmp_path).issue("node1", ["node1"], timedelta(days=1))
    environ = environment(
        tmp_path,
        *('node = "node1"', 'site = "east"', 'address = "node1:15000"', "metrics = true", 'log_level = "debug"'),
        *("[tls]", 'cert_file = "node1.pem"', 'key_file = "node1.key"', 'ca_file = "ca.pem"'),
        *("[mysql]", 'user = "primacy"', "[discovery]", 'seeds = ["db1"]'),
    ) | {"PRIMACY_CTL_TOKEN": "primacy_abc", "PRIMACY_ALL_TRACE_URL": "https://traces/{trace_id}"}

    assert read_client_settings(environ) == ClientSettings(
        NodeAddress("node1", 15000), "", (files.ca, files.key, files.cert), "primacy_abc", "https://traces/{trace_id}"
    )


def test_file_in_the_wrong_format_is_named_with_its_place(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    Authority.create(tmp_path).issue("node1", ["node1"], timedelta(days=1))
    environ = environment(tmp_path, "[tls]", 'cert_file = "node1.pem"', 'key_file = "ca.pem"', 'ca_file = "ca.pem"')

    with pytest.raises(SystemExit, match="78"):
        read_client_settings(environ)

    assert "primacy.toml:3: tls.key_file: cannot use" in capsys.readouterr().err

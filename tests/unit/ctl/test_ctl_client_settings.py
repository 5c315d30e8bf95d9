"""The command line checks its settings without pydantic, and accepts only what `CtlSettings` accepts."""

from datetime import timedelta
from pathlib import Path

import pytest

from services.ctl.certificates import Authority
from services.ctl.client_settings import CHECKS, ClientSettings, passes_checks, read_client_settings
from services.ctl.settings import CtlSettings
from services.shared.runtime.config.configuration import read_settings, setting_keys
from services.shared.runtime.config.nodes import NodeAddress
from services.shared.runtime.config.sources import InvalidSettings

_VALUES = (
    '""',
    '"text"',
    '"true"',
    '"yes"',
    '"a\\nb"',
    '"db1:99999"',
    '"/absent/file"',
    "true",
    "1",
    "7",
    '["a"]',
    "[1]",
)


def environment(directory: Path, *lines: str) -> dict[str, str]:
    (directory / "primacy.toml").write_text("\n".join(lines))
    return {"PRIMACY_CONFIG": str(directory / "primacy.toml")}


def test_each_setting_has_a_check() -> None:
    assert CHECKS.keys() == set(setting_keys(CtlSettings).values())


@pytest.mark.parametrize("key", [*CHECKS, "adress", "ctl.log_level"])
def test_checks_pass_no_mistake(key: str, tmp_path: Path) -> None:
    variable = "PRIMACY_CTL_" + key.removeprefix("ctl.").replace(".", "_").upper()
    for value in _VALUES:
        for environ in (environment(tmp_path, f"{key} = {value}"), {"PRIMACY_CONFIG": "", variable: value.strip('"')}):
            try:
                settings = read_settings(CtlSettings, environ)
            except InvalidSettings:
                assert not passes_checks(environ), value
            else:
                assert read_client_settings(environ).local_address == settings.address.local(settings.bind)


def test_file_of_an_installed_node_passes_the_checks(tmp_path: Path) -> None:
    files = Authority.create(tmp_path).issue("node1", ["node1"], timedelta(days=1))
    environ = environment(
        tmp_path,
        *('node = "node1"', 'site = "east"', 'address = "node1:15000"', "metrics = true", 'log_level = "debug"'),
        *("[tls]", 'cert_file = "node1.pem"', 'key_file = "node1.key"', 'ca_file = "ca.pem"'),
        *("[mysql]", 'user = "primacy"', "[discovery]", 'seeds = ["db1"]'),
    ) | {"PRIMACY_CTL_TOKEN": "primacy_abc", "PRIMACY_ALL_TRACE_URL": "https://traces/{trace_id}"}

    assert passes_checks(environ)
    assert read_client_settings(environ) == ClientSettings(
        NodeAddress("node1", 15000), "", (files.ca, files.key, files.cert), "primacy_abc", "https://traces/{trace_id}"
    )


def test_file_in_the_wrong_format_is_named_with_its_place(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    Authority.create(tmp_path).issue("node1", ["node1"], timedelta(days=1))
    environ = environment(tmp_path, "[tls]", 'cert_file = "node1.pem"', 'key_file = "ca.pem"', 'ca_file = "ca.pem"')

    with pytest.raises(SystemExit, match="78"):
        read_client_settings(environ)

    assert "primacy.toml:3: tls.key_file: cannot use" in capsys.readouterr().err

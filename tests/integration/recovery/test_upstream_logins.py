"""The login with which a node tries the password of an upstream, on real servers."""

import os
from copy import replace
from pathlib import Path

import pytest

from lab import Lab
from services.recovery.execute.accounts import UpstreamPasswords
from services.recovery.execute.mysql.upstream_logins import UpstreamLogins
from services.shared.mysql.change_source import ChannelConfig
from services.shared.mysql.dialect import Dialect
from services.shared.topology.channel import ChannelSettings, TlsProfile
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import Flavor

pytestmark = pytest.mark.mysql


@pytest.mark.parametrize("flavor", list(Flavor), ids=lambda flavor: flavor.value)
async def test_login_is_as_strict_as_the_channel_and_a_refusal_is_not_repeated(
    lab: Lab, tmp_path: Path, flavor: Flavor
) -> None:
    (source,) = await lab.deploy("x", flavor=flavor)
    (row,) = await source.query("SELECT VERSION() AS version")
    dialect, passwords = Dialect.of_session(str(row["version"])), UpstreamPasswords(tmp_path)
    log_in = UpstreamLogins(passwords, verified_only=None)
    has_tls = source.tls is not None or dialect.mariadb
    config = ChannelConfig(InstanceKey(source.host, source.port), tls=has_tls, settings=ChannelSettings("importer"))
    await source.execute("CREATE USER importer IDENTIFIED BY 'first'")
    passwords.file("x").write_text("second")

    assert "1045" in log_in(config, "x", dialect)
    await source.execute("ALTER USER importer IDENTIFIED BY 'second'")
    assert "1045" in log_in(config, "x", dialect)
    if not dialect.mariadb and dialect.has_channel_option("GET_PUBLIC_KEY"):
        assert "2061" in log_in(replace(config, tls=False), "x", dialect)
    os.utime(passwords.file("x"), (0, 0))
    assert not log_in(config, "x", dialect)

    verifying = replace(
        config, tls=True, settings=ChannelSettings("importer", tls_profile=TlsProfile(verify_server_certificate=True))
    )
    assert "not tried again" in log_in(verifying, "x", dialect)
    without_file = replace(verifying, settings=ChannelSettings("importer", tls_profile=TlsProfile("/missing/ca.pem")))
    assert "cannot be used on this node" in log_in(without_file, "x", dialect)

    source.kill()
    assert log_in(config, "x", dialect)
    await source.restart()  # It waits until the killed process has ended.
    assert not log_in(config, "x", dialect)

"""When an authentication plugin that only the primary has stops planned work."""

from copy import replace
from types import SimpleNamespace
from typing import cast

import pytest

from services.recovery.core.model.errors import WorkRefused
from services.recovery.core.procedures.planned_work.moves import JobContext
from services.recovery.core.procedures.planned_work.upgrades import list_login_warnings, require_logins
from services.shared.mysql.auth_plugins import NATIVE_PASSWORD, AuthPlugin
from tests.support.recovery.topologies import READ, primary, replica

PRIMARY, REPLICA = replace(primary(reading=READ), version="8.0.40"), replica("a")
SOFTWARE = {
    server.key: SimpleNamespace(auth_plugins=[AuthPlugin(NATIVE_PASSWORD, server is PRIMARY, 1, "app@%")])
    for server in (PRIMARY, REPLICA)
}
PLACE = cast(JobContext, SimpleNamespace(primary=PRIMARY, software=SOFTWARE))


@pytest.mark.parametrize("version", ["8.0.40", "8.0.41"])
def test_within_a_series_it_is_a_warning(version: str) -> None:
    assert require_logins(PLACE, replace(REPLICA, version=version), "stopped") is None
    (warning,) = list_login_warnings(PLACE, REPLICA)
    assert "app@% cannot log in to a:3306" in warning


def test_an_upgrade_is_refused_with_a_remedy_that_keeps_channels_working() -> None:
    with pytest.raises(WorkRefused, match=r"GET_SOURCE_PUBLIC_KEY.*then run ALTER USER.*same password"):
        require_logins(PLACE, replace(REPLICA, version="8.4.3"), "stopped")

"""The comparison of a real replica with its primary."""

from contextlib import closing
from datetime import timedelta
from pathlib import Path

import pytest

from lab import Lab
from lab.nodes.certificates import Authority
from lab.replication import execute_unlogged
from services.discovery.core.detectors.shortfalls import ClusterComparison
from services.discovery.probe.profiles import MysqlProfiles
from services.shared.mysql.access import tls_context
from services.shared.mysql.connect import ConnectionSettings
from services.shared.runtime.clock import utc_now
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import Flavor
from services.shared.topology.shortfall import Lack

CHANGES = (
    ("RENAME USER app TO other", "RENAME USER other TO app", Lack.ACCOUNT),
    ("ALTER USER app ACCOUNT LOCK", "ALTER USER app ACCOUNT UNLOCK", Lack.ACCOUNT),
    ("REVOKE INSERT ON app.* FROM app", "GRANT INSERT ON *.* TO app", Lack.GRANTS),
    ("REVOKE SELECT ON lab.placement FROM reports", "GRANT SELECT ON lab.* TO reports", Lack.GRANTS),
    ("SET GLOBAL max_connections = 99", "SET GLOBAL max_connections = 300", Lack.SETTING),
    ("SET GLOBAL time_zone = '-03:17'", "SET GLOBAL time_zone = DEFAULT", Lack.SETTING),
    ("SET GLOBAL sql_mode = 'ANSI'", "SET GLOBAL sql_mode = DEFAULT", Lack.SETTING),
)


@pytest.mark.parametrize("flavor", [pytest.param(one, marks=getattr(pytest.mark, one.value)) for one in Flavor])
async def test_each_difference_is_found_and_ends(lab: Lab, tmp_path: Path, flavor: Flavor) -> None:
    certificate = Authority(tmp_path).issue("db", valid_for=timedelta(days=20))
    options = [f"--ssl-cert={certificate.cert}", f"--ssl-key={certificate.key}"]
    fleet = await lab.deploy("p -> r", flavor=flavor, options_for={"r": options})
    p, r = fleet
    await p.execute("CREATE ROLE reports", "GRANT SELECT ON lab.placement TO reports", "GRANT reports TO app")
    await p.execute("SET sql_log_bin = 0", "CREATE USER unused", "SET sql_log_bin = 1")
    await p.execute("DO 1", account=fleet.credentials.app)
    await fleet.caught_up()
    members = [Instance(InstanceKey.parse(server.endpoint), flavor=flavor) for server in fleet]
    account, patience = fleet.credentials.reader, timedelta(seconds=30)
    settings = ConnectionSettings(
        account.user,
        account.password,
        connect_timeout=patience,
        read_timeout=patience,
        tls=tls_context(None, verify_names=False),
        tls_required=False,
    )
    reader, comparison = MysqlProfiles(settings, 1), ClusterComparison([account.user])

    async def expect(*lacks: Lack, in_days: int = 0) -> None:
        results = {member.key: await reader.read(member) or "no response" for member in members}
        for _ in range(2):
            found = comparison.compare(members[0], members, results, utc_now() + timedelta(in_days))[members[1].key]
        assert tuple(shortfall.lack for shortfall in found) == lacks, [shortfall.text for shortfall in found]

    with closing(reader):
        await expect()
        await expect(Lack.CERTIFICATE_EXPIRES, in_days=7)
        await expect(Lack.CERTIFICATE_EXPIRED, in_days=21)
        for change, correction, lack in CHANGES:
            await execute_unlogged(r, change)
            await expect(lack)
            await execute_unlogged(r, correction)
            await expect()
        default_role = f"SET DEFAULT ROLE reports {'FOR' if flavor is Flavor.MARIADB else 'TO'} app"
        await execute_unlogged(p, default_role)
        await expect(Lack.GRANTS)
        await execute_unlogged(r, default_role)
        await expect()
        await execute_unlogged(r, "ALTER USER app IDENTIFIED BY 'another'")
        await expect(Lack.PASSWORD)
        comparison = ClusterComparison([account.user])  # It has not seen the change, and MySQL's hashes have a salt.
        await expect(Lack.PASSWORD if flavor is Flavor.MARIADB else Lack.NOT_CHECKED)
        await execute_unlogged(r, "ALTER USER app PASSWORD EXPIRE")
        await expect(Lack.ACCOUNT)
        await execute_unlogged(r, f"REVOKE SELECT ON *.* FROM {account.user}")
        await expect(Lack.NOT_CHECKED)

"""An import into a cluster from another team's server."""

from collections.abc import Sequence

from lab.instance import LabInstance
from services.shared.topology.server import Flavor


async def make_outside_source(source: LabInstance, members: Sequence[LabInstance]) -> None:
    """Make a replica a writable server of its own, from which the other members, the primary first, can import."""
    await source.execute("STOP REPLICA", "RESET REPLICA ALL", "SET GLOBAL read_only = OFF")
    if source.flavor is Flavor.MARIADB:
        await source.execute("SET GLOBAL gtid_domain_id = 7")
        await members[0].execute("SET GLOBAL gtid_slave_pos = @@gtid_binlog_pos")
        for server in members:
            await server.execute("SET GLOBAL gtid_domain_id = 3")


async def start_import(primary: LabInstance, source: LabInstance) -> None:
    """Start the channel `legacy`, which ignores the database `private`, and the tables of Amazon RDS."""
    account = source.credentials.replication
    if primary.flavor is Flavor.MYSQL:
        await primary.execute(
            f"CHANGE REPLICATION SOURCE TO SOURCE_HOST='{source.host}', SOURCE_PORT={source.port},"
            f" SOURCE_USER='{account.user}', SOURCE_PASSWORD='{account.password}', SOURCE_AUTO_POSITION=1,"
            " GET_SOURCE_PUBLIC_KEY=1, SOURCE_CONNECT_RETRY=1 FOR CHANNEL 'legacy'",
            r"CHANGE REPLICATION FILTER REPLICATE_WILD_IGNORE_TABLE = ('private.%', 'mysql.rds\_%')"
            " FOR CHANNEL 'legacy'",
            "START REPLICA FOR CHANNEL 'legacy'",
        )
    else:
        await primary.execute(
            f"CHANGE MASTER 'legacy' TO MASTER_HOST='{source.host}', MASTER_PORT={source.port},"
            f" MASTER_USER='{account.user}', MASTER_PASSWORD='{account.password}', MASTER_USE_GTID=slave_pos,"
            " MASTER_CONNECT_RETRY=1, MASTER_SSL=0",
            "SET default_master_connection = 'legacy'",
            r"SET GLOBAL replicate_wild_ignore_table = 'private.%,mysql.rds\_%'",
            "START SLAVE 'legacy'",
        )

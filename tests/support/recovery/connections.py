"""Recovery's connections to servers of the lab, with and without pinned keys."""

from contextlib import closing
from copy import replace
from datetime import timedelta
from pathlib import Path

from primacy.consensus.v1 import registry_pb2 as pb

from lab import LabInstance
from services.shared.group.server_keys import ServerKeys
from services.shared.mysql.access import MysqlAccess
from services.shared.mysql.connect import ConnectionSettings, MysqlConnection
from services.shared.topology.key import InstanceKey


def with_defaults(server: LabInstance, directory: Path, pin: str = "", **settings: object) -> ConnectionSettings:
    """Return recovery's connection settings, with the pin that the registry has for a server."""
    account, pins = server.credentials.management, ServerKeys()
    stored = [pb.RegistryItem(server_key=pb.ServerKey(instance=server.endpoint, fingerprint=pin))] if pin else []
    pins.apply(pb.WatchRegistryResponse(changed=stored, complete=True), first=True)
    access = MysqlAccess(mysql_user=account.user, mysql_password_file=account.password_file(directory), **settings)
    return replace(access.connection(timedelta(seconds=20)), read_timeout=timedelta(seconds=20), pins=pins)


def is_encrypted(server: LabInstance, settings: ConnectionSettings) -> bool:
    """Log in, and ask the server."""
    with closing(MysqlConnection.connect(InstanceKey(server.host, server.port), settings)) as connection:
        return bool(connection.query("SHOW SESSION STATUS LIKE 'Ssl_cipher'")[0]["Value"])

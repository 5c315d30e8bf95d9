"""The identity of a MariaDB server, which has no server UUID. Pure.

It is derived from the server ID and the endpoint under which the server is first stored in a cluster's record. From
then on the record decides, so all nodes agree, and the server keeps its identity under any other name.
"""

from typing import Final
from uuid import UUID, uuid5

from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey

NAMESPACE: Final = UUID("6f1c24b7-0d5e-5f0a-9a3e-0c1f6d9b7e21")
"""The UUIDv5 namespace of cluster IDs and MariaDB server UUIDs. Never change it: all nodes must derive the same IDs."""


def mariadb_server_uuid(key: InstanceKey, server_id: int) -> str:
    """Return the identity of a MariaDB server that is in no record, derived from its server ID and endpoint."""
    return str(uuid5(NAMESPACE, f"mariadb/{server_id}/{key}"))


def may_be_moved(former: Instance, present: Instance) -> bool:
    """Return whether two members of a cluster may be one MariaDB server, before and after a change of its address.

    It gets another identity there, but its server ID stays, and is unique in a cluster.
    """
    are_without_uuids = former.traits.lacks_server_uuid and present.traits.lacks_server_uuid
    return are_without_uuids and former.key != present.key and former.server_id == present.server_id != 0

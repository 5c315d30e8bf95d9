"""Follows the primary of one cluster, for applications.

`PrimaryFollower` receives the primary from the nodes. `Connector` opens database connections to it, also while no node
responds, and `ReplicaConnector` opens those for reads. `primacy.client.sqlalchemy` connects an engine to either.
`primacy.client.asyncio` has the same for an event loop, and `primacy.client.django` is a database backend.
"""

from primacy.client.connector import Connector
from primacy.client.follower import NoPrimary, PrimaryFollower
from primacy.client.replicas import NoReplica, ReplicaConnector
from primacy.client.streams import Tls
from primacy.consensus.v1.primary_pb2 import Primary

__all__ = ["Connector", "NoPrimary", "NoReplica", "Primary", "PrimaryFollower", "ReplicaConnector", "Tls"]

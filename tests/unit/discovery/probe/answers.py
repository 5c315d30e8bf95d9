"""The answers of a healthy server, for the MySQL stand-in."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta

from services.discovery.core.model import ProbeDepth
from services.discovery.probe.session import Session
from services.shared.mysql.connect import ConnectionSettings
from services.shared.mysql.results import Columns
from services.shared.runtime import clock
from services.shared.topology.instance import Instance
from tests.support.mysql_stand_in import Answer, MysqlStandIn

UUID = "3e11fa47-71ca-11e1-9e33-c80aa9429562"
CONNECTION = ConnectionSettings("user", "", read_timeout=timedelta(seconds=5))


class Server:
    """Answers of a healthy server, some of which a test replaces; `hang` are statements never answered."""

    def __init__(self) -> None:
        self.uuid = UUID
        self.replaced: dict[str, Answer] = {}
        self.hang: set[str] = set()
        self.released = threading.Event()

    def __call__(self, sql: str) -> Answer:
        if sql in self.hang:
            self.released.wait(20)
        answers = {"": None, **self.healthy(), **self.replaced}
        return answers[max((start for start in answers if sql.startswith(start)), key=len)]

    def healthy(self) -> dict[str, Answer]:
        static = ("version", "version_comment", "hostname", "log_bin", "log_replica_updates", "binlog_format")
        return {
            "SELECT @@GLOBAL.read_only": [{"read_only": "0", "super_read_only": "0", "executed": f"{UUID}:1-5"}],
            "SELECT @@GLOBAL.version": [{**dict.fromkeys(static, "1"), "server_id": "7", "server_uuid": self.uuid}],
            "SELECT s.CHANNEL_NAME": [],
            "SHOW": [],
            "SHOW REPLICAS": [{"Host": "db2", "Port": "3306"}],
            "SHOW BINARY LOG": [{"File": "b.000001", "Position": "4"}],
            "SHOW GLOBAL": [],
        }


def read(session: Session, depth: ProbeDepth = ProbeDepth.FULL) -> Instance:
    outcome = session.read(depth).outcome
    assert isinstance(outcome, Instance), outcome
    return outcome


@contextmanager
def session_with(server: MysqlStandIn) -> Iterator[Session]:
    session = Session(server.key, CONNECTION, clock, Columns())
    yield session
    session.close()

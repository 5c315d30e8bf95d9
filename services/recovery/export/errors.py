"""Why there is no export."""

import struct
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

import pymysql

from services.shared.mysql.errors import MysqlError
from services.shared.runtime.errors import DomainError
from services.shared.topology.key import InstanceKey


@dataclass
class ExportFailed(DomainError):
    """The transactions could not be read or stored completely; no file was kept."""

    instance: str
    problem: str

    def __str__(self) -> str:
        return f"cannot export the errant transactions of {self.instance}: {self.problem}"


@dataclass
class ExportUnknown(DomainError):
    """This node has no saved export of that name."""

    instance: str
    name: str

    def __str__(self) -> str:
        return f"no saved export {self.name!r} of {self.instance}; the record of the rebuild or rewind has its name"


class Incomplete(Exception):
    """An export would lack something; the text says what, and contains no data of a table."""


@contextmanager
def as_export_failure(server: InstanceKey) -> Iterator[None]:
    """Raise `ExportFailed` for the errors of servers, files and decoders."""
    try:
        yield
    except (Incomplete, MysqlError, OSError) as error:
        raise ExportFailed(str(server), str(error)) from error
    except (ValueError, LookupError, AssertionError, struct.error, zlib.error, pymysql.MySQLError) as error:
        # The text of a decoder's error may quote data, and viewers can read the record of a rebuild.
        problem = f"its binary log cannot be decoded ({type(error).__name__}); read it with mysqlbinlog"
        raise ExportFailed(str(server), problem) from error

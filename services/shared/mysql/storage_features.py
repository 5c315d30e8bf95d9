"""The features of MariaDB whose files a physical copy of the data directory does not make usable. Pure."""

from collections.abc import Mapping
from typing import Final

FEATURE_VARIABLES: Final = {
    "file_key_management_filename": "encryption",
    "aws_key_management_master_key_id": "encryption",
    "hashicorp_key_management_vault_url": "encryption",
    "rocksdb_datadir": "MyRocks",
    "binlog_storage_engine": "a binary log inside InnoDB",
}
"""Each variable has a value only on a server with that feature. `encrypt_binlog` needs one of the key plugins."""


def list_storage_features(variables: Mapping[str, str]) -> tuple[str, ...]:
    return tuple(dict.fromkeys(feature for name, feature in FEATURE_VARIABLES.items() if variables.get(name)))

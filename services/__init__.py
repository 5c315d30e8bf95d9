"""The services of primacy; each folder below is one process, `shared` is what they have in common."""

import sys
import zlib
from pathlib import Path


def _require_own_stubs() -> None:
    """Exit if the package `primacy-client` has replaced or removed the stubs with which this wheel was built."""
    checksum = Path(__file__).with_name("stubs.crc32")
    if not checksum.exists():  # A checkout, whose stubs `make setup` generates.
        return
    descriptors = next(filter(Path.exists, (Path(entry, "primacy/descriptors.binpb") for entry in sys.path)), None)
    if descriptors is None or str(zlib.crc32(descriptors.read_bytes())) != checksum.read_text():
        sys.exit(
            "primacy cannot start: its gRPC stubs are missing or of another version. Uninstall primacy-client, which"
            " has the same files, and install primacy again with --force-reinstall"
        )


_require_own_stubs()

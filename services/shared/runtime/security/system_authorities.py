"""The certificate authorities that this host trusts, as OpenSSL finds them.

gRPC and requests bring their own lists, which lack an authority that a company has added to its hosts.
"""

import ssl
from pathlib import Path


def system_authorities_path() -> str:
    """Return the PEM file, or else OpenSSL's directory with a file for each authority; empty if there is neither."""
    paths = ssl.get_default_verify_paths()
    return paths.cafile or paths.capath or ""


def read_system_authorities() -> bytes:
    """Return their certificates as PEM, or raise `OSError`."""
    if not (path := system_authorities_path()):
        return b""
    files = sorted(Path(path).glob("*.[0-9]")) if Path(path).is_dir() else [Path(path)]
    return b"\n".join(file.read_bytes() for file in files if file.exists())

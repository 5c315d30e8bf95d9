"""`python -m deploy.release_files DIRECTORY`: add a bill of materials and checksums to the packages of a release."""

from __future__ import annotations

import hashlib
import json
import sys
from pathlib import Path
from typing import Any, Final

from deploy.packages import CONDA_PACKAGES, export_dependencies

CHECKSUMS: Final = "SHA256SUMS"
_UPLOT_VERSION: Final = "1.6.32"
"""As in services/gateway/console/static/uplot.js."""


def bill_of_materials() -> dict[str, Any]:
    """Return the contents of the .deb and the .rpm as CycloneDX 1.5: the locked packages, Python and its libraries."""
    bom: dict[str, Any] = json.loads(export_dependencies("--format=cyclonedx1.5"))
    root = next(entry for entry in bom["dependencies"] if entry["ref"] == bom["metadata"]["component"]["bom-ref"])
    bundled = [(name, version, "conda", "?channel=conda-forge") for name, version in CONDA_PACKAGES.items()]
    for name, version, registry, qualifiers in (*bundled, ("uplot", _UPLOT_VERSION, "npm", "")):
        purl = f"pkg:{registry}/{name}@{version}{qualifiers}"
        bom["components"].append({"type": "library", "bom-ref": purl, "name": name, "version": version, "purl": purl})
        root["dependsOn"].append(purl)
    return bom


def write_release_files(directory: Path) -> None:
    """Write `primacy-VERSION.cdx.json`, and then the checksums of all files, in the format of `sha256sum`."""
    bom = bill_of_materials()
    version = bom["metadata"]["component"]["version"]
    (directory / f"primacy-{version}.cdx.json").write_text(json.dumps(bom, indent=2) + "\n")
    files = sorted(file for file in directory.glob("primacy*") if file.is_file())
    lines = (f"{hashlib.sha256(file.read_bytes()).hexdigest()}  {file.name}\n" for file in files)
    (directory / CHECKSUMS).write_text("".join(lines))


if __name__ == "__main__":
    write_release_files(Path(sys.argv[1]))

"""`python -m deploy.release_files DIRECTORY`: add bills of materials and checksums to the packages of a release."""

import hashlib
import json
import sys
from pathlib import Path
from typing import Any, Final

from deploy.packages import ARCHITECTURES, Architecture, export_dependencies

CHECKSUMS: Final = "SHA256SUMS"
_UPLOT_VERSION: Final = "1.6.32"
"""As in services/gateway/console/static/uplot.js."""


def bill_of_materials(architecture: Architecture) -> dict[str, Any]:
    """Return the contents of the .deb and the .rpm as CycloneDX 1.5: the locked packages, Python and its libraries."""
    bom: dict[str, Any] = json.loads(export_dependencies("--format=cyclonedx1.5"))
    root = next(entry for entry in bom["dependencies"] if entry["ref"] == bom["metadata"]["component"]["bom-ref"])
    channel = f"?channel=conda-forge&subdir={architecture.conda_platform}"
    bundled = [(name, version, "conda", channel) for name, version in architecture.conda_packages.items()]
    for name, version, registry, qualifiers in (*bundled, ("uplot", _UPLOT_VERSION, "npm", "")):
        purl = f"pkg:{registry}/{name}@{version}{qualifiers}"
        bom["components"].append({"type": "library", "bom-ref": purl, "name": name, "version": version, "purl": purl})
        root["dependsOn"].append(purl)
    return bom


def write_release_files(directory: Path) -> None:
    """Write `primacy_VERSION-RELEASE_ARCH.cdx.json` beside each .deb, and then the checksums for `sha256sum`."""
    for architecture in ARCHITECTURES.values():
        for package in directory.glob(f"primacy_*_{architecture.name}.deb"):
            package.with_suffix(".cdx.json").write_text(json.dumps(bill_of_materials(architecture), indent=2) + "\n")
    files = sorted(file for file in directory.glob("primacy*") if file.is_file())
    lines = (f"{hashlib.sha256(file.read_bytes()).hexdigest()}  {file.name}\n" for file in files)
    (directory / CHECKSUMS).write_text("".join(lines))


if __name__ == "__main__":
    write_release_files(Path(sys.argv[1]))

"""The checksums and the bill of materials of a release."""

import json
import subprocess
from pathlib import Path

from deploy.packages import ARCHITECTURES
from deploy.release_files import CHECKSUMS, write_release_files


def test_sha256sum_verifies_each_file_and_the_bill_names_the_bundled_programs(tmp_path: Path) -> None:
    package = tmp_path / "primacy_1.0.0-1_amd64.deb"
    package.write_bytes(b"package")
    write_release_files(tmp_path)

    (bom_file,) = tmp_path.glob("*.cdx.json")
    names = {component["name"] for component in json.loads(bom_file.read_text())["components"]}
    assert {"python", "openssl", "grpcio", "cryptography"} <= names
    assert "pytest" not in names

    def check() -> list[str]:
        command = ("sha256sum", "--check", CHECKSUMS)
        return subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False).stdout.splitlines()

    assert check() == [f"{bom_file.name}: OK", f"{package.name}: OK"]
    package.write_bytes(b"changed")
    assert f"{package.name}: FAILED" in check()


def test_each_architecture_gets_a_bill_with_its_own_python(tmp_path: Path) -> None:
    for name in ARCHITECTURES:
        (tmp_path / f"primacy_1.0.0-1_{name}.deb").touch()
    write_release_files(tmp_path)

    for name, platform in (("amd64", "linux-64"), ("arm64", "linux-aarch64")):
        components = json.loads((tmp_path / f"primacy_1.0.0-1_{name}.cdx.json").read_text())["components"]
        (python,) = (component for component in components if component["name"] == "python")
        assert python["version"] == ARCHITECTURES[name].conda_packages["python"]
        assert python["purl"].endswith(f"&subdir={platform}")

"""Build hook of both wheels: compiles the protos into typed Python stubs and adds them to the wheel."""

import shutil
import sys
import tempfile
import zlib
from importlib import resources
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class StubsBuildHook(BuildHookInterface):  # type: ignore[misc]  # hatchling ships no types
    """Includes the client, the protos and their stubs under `primacy/`. The stubs exist only in the wheel.

    The option `checksum-file` names a further file of the wheel, with the CRC-32 of the descriptors.
    """

    PLUGIN_NAME = "custom"

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Generate the stubs; `version` is the kind of the wheel, `standard` or `editable`."""
        root, client = Path(self.root).resolve(), Path(__file__).resolve().parent
        protos = (root if (root / "protos").exists() else root.parents[1]) / "protos"
        self._scratch = tempfile.TemporaryDirectory()
        target = Path(self._scratch.name)
        shutil.copytree(protos / "primacy", target / "primacy")
        generate_stubs(protos, target)
        included = build_data["force_include"]
        included[str(target / "primacy")] = "primacy"
        if root != client:
            included[str(client / "primacy/client")] = "primacy/client"
        if version == "standard" and (checksum_file := self.config.get("checksum-file")):
            (target / "checksum").write_text(str(zlib.crc32((target / "primacy/descriptors.binpb").read_bytes())))
            included[str(target / "checksum")] = checksum_file

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        """Delete the stubs."""
        self._scratch.cleanup()


def generate_stubs(root: Path, target: Path) -> None:
    """Compile every proto below `root/primacy` into `target/primacy`: stubs, and a descriptor set with the comments.

    Raises:
        RuntimeError: protoc refused a file; its message is on standard error.
    """
    from grpc_tools import protoc

    files = sorted(str(path.relative_to(root)) for path in (root / "primacy").rglob("*.proto"))
    well_known = resources.files("grpc_tools") / "_proto"
    plugins = Path(sys.executable).parent
    search = [
        shutil.which(name, path=f"{plugins}") or shutil.which(name)
        for name in ("protoc-gen-mypy", "protoc-gen-mypy_grpc")
    ]
    descriptors = target / "primacy" / "descriptors.binpb"
    status = protoc.main(
        [
            "protoc",
            f"--proto_path={root}",
            f"--proto_path={well_known}",
            f"--plugin=protoc-gen-mypy={search[0]}",
            f"--plugin=protoc-gen-mypy_grpc={search[1]}",
            f"--python_out={target}",
            f"--grpc_python_out={target}",
            f"--mypy_out={target}",
            f"--mypy_grpc_out={target}",
            f"--descriptor_set_out={descriptors}",
            "--include_imports",
            "--include_source_info",
            *files,
        ]
    )
    if status != 0:
        raise RuntimeError(f"protoc failed with exit code {status}")
    _drop_uncommented_locations(descriptors)
    for package in {path.parent for path in target.rglob("*_pb2.py")} | {target / "primacy"}:
        (package / "py.typed").touch()


def _drop_uncommented_locations(path: Path) -> None:
    """Reduce the source information of a descriptor set to comments; protoc also writes the position of each token."""
    from google.protobuf.descriptor_pb2 import FileDescriptorSet, SourceCodeInfo

    descriptors = FileDescriptorSet.FromString(path.read_bytes())
    for file in descriptors.file:
        commented = [location for location in file.source_code_info.location if location.leading_comments]
        file.source_code_info.CopyFrom(SourceCodeInfo(location=commented))
    path.write_bytes(descriptors.SerializeToString())

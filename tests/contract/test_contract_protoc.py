"""Generates stubs with plain protoc, by the commands of docs/how-to/clients.md, and compiles a program on them."""

import asyncio
import platform
import re
import shlex
import shutil
import sys
from pathlib import Path

import pytest

from lab.errors import MissingPrerequisite
from tests.contract.tools import ROOT, find_protoc, run

pytestmark = pytest.mark.timeout(900)


def documented_commands(language: str) -> str:
    blocks = re.findall(r"```sh\n(.*?)```", (ROOT / "docs/how-to/clients.md").read_text(), re.DOTALL)
    (commands,) = (str(block) for block in blocks if f"stubs/{language}" in block)
    return commands


async def run_in_clone(directory: Path, commands: str, *, needs: str = "bash") -> None:
    """Run commands in a directory that has the protos and the examples; its folder `bin` is for plugins."""
    if shutil.which(needs) is None:
        raise MissingPrerequisite(f"{needs} is not installed")
    (directory / "protos").symlink_to(ROOT / "protos")
    (directory / "examples").symlink_to(ROOT / "examples")
    protoc = Path(await asyncio.to_thread(find_protoc))
    path = shlex.quote(f"{directory / 'bin'}:{protoc.parent}:{Path(sys.executable).parent}")
    script = f"set -e; PATH={path}:$PATH; cd {shlex.quote(str(directory))}\n{commands}"
    code, out, err = await run("bash", "-c", script, deadline_s=800)
    assert code == 0, out + err


async def test_go_example_compiles_with_the_stubs(tmp_path: Path) -> None:
    commands = f"""
        mkdir program && cp examples/go/go.mod examples/go/go.sum program
        sed 's|example.com/follow/gen/||' examples/go/main.go > program/main.go
        (cd program && go build -o ../bin/ tool)
        {documented_commands("go")}
        cd program
        go mod edit -require primacy@v0.0.0 -replace primacy=../stubs/go
        go mod tidy
        go build . primacy/...
    """
    await run_in_clone(tmp_path, commands, needs="go")


async def test_java_example_compiles_with_the_stubs(tmp_path: Path) -> None:
    (version,) = re.findall("<grpc.version>(.*?)<", (ROOT / "examples/java/pom.xml").read_text())
    plugin = f"io.grpc:protoc-gen-grpc-java:{version}:exe:linux-{platform.machine().replace('aarch64', 'aarch_64')}"
    commands = f"""
        cp examples/java/pom.xml .
        mvn --batch-mode --quiet dependency:copy-dependencies dependency:copy -Dartifact={plugin} -DoutputDirectory=lib
        install -D lib/*.exe bin/protoc-gen-grpc-java
        {documented_commands("java")}
        javac -d classes -cp 'lib/*' stubs/java/primacy/*/v1/*.java examples/java/src/main/java/Follow.java
    """
    await run_in_clone(tmp_path, commands, needs="mvn")


async def test_python_imports_the_stubs(tmp_path: Path) -> None:
    (tmp_path / "load.py").write_text(
        "import importlib, pathlib, sys, types\n"
        "package = sys.modules['primacy'] = types.ModuleType('primacy')  # Hides the installed stubs.\n"
        "package.__path__ = ['stubs/python/primacy']\n"
        "for file in pathlib.Path('protos').glob('primacy/*/v1/*.proto'):\n"
        "    module = importlib.import_module('.'.join(file.with_suffix('').parts[1:]) + '_pb2_grpc')\n"
        "    assert 'stubs/python' in module.__file__\n"
        "assert sys.modules['primacy.consensus.v1.primary_pb2_grpc'].PrimaryServiceStub\n"
    )
    await run_in_clone(tmp_path, f"{documented_commands('python')}\npython load.py")

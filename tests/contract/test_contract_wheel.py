"""The built wheels: that of the client is all that an application needs; that of the product works as declared."""

import json
import os
import shutil
import subprocess
import sys
import tomllib
import zipfile
from dataclasses import dataclass
from pathlib import Path

import pytest
import pytest_asyncio

from lab.nodes.consensus_group import STEADY, consensus_group
from tests.contract.tools import ROOT, run

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(300)]

PACKAGES = ("topology", "discovery", "analysis", "recovery", "consensus")

# A client as another team would write it; prints what it met as JSON.
CLIENT = """
import importlib.util, json, sys, uuid
import grpc
from google.protobuf import any_pb2
from google.rpc import error_details_pb2
from primacy.consensus.v1 import consensus_pb2 as pb, consensus_pb2_grpc as rpc
from primacy.consensus.v1 import journal_pb2, journal_pb2_grpc, primary_pb2, primary_pb2_grpc

leader, follower = sys.argv[1:]
met = {"product_is_absent": importlib.util.find_spec("services") is None}
with grpc.insecure_channel(leader) as channel:
    status = rpc.GroupServiceStub(channel).GetStatus(pb.GetStatusRequest(), timeout=10)
    met["leader"] = status.leader.api_endpoint
    met["role"] = pb.Role.Name(status.role)
    watch = primary_pb2_grpc.PrimaryServiceStub(channel).WatchPrimaries(primary_pb2.WatchPrimariesRequest(), timeout=10)
    met["first_revision_is_known"] = next(watch).revision >= 0
    watch.cancel()
with grpc.insecure_channel(follower) as channel:
    ids = [str(uuid.uuid4()) for _ in "ab"]
    request = journal_pb2.RegisterRecoveryRequest(
        recovery_id=ids[0], cluster_id=ids[1], failed_instance="db1:3306", fencing_token=1
    )
    try:
        journal = journal_pb2_grpc.JournalServiceStub(channel)
        journal.RegisterRecovery(request, timeout=10, metadata=[("primacy-forward", "never")])
    except grpc.RpcError as error:
        met["code"] = error.code().name
        metadata = dict(error.trailing_metadata())
        from google.rpc import status_pb2
        details = status_pb2.Status.FromString(metadata["grpc-status-details-bin"]).details
        info = error_details_pb2.ErrorInfo()
        assert details[0].Unpack(info)
        met["reason"], met["endpoint"] = info.reason, info.metadata["endpoint"]
print(json.dumps(met))
"""

IMPORT_ALL = """
import importlib, pkgutil, sys
import services

assert services.__file__.startswith(sys.prefix), services.__file__
for module in pkgutil.walk_packages(services.__path__, "services."):
    if ".migrations." not in module.name:  # Alembic executes these.
        importlib.import_module(module.name)
"""


def find_uv() -> str:
    """Return uv: the repository's own, or one on PATH."""
    search = os.pathsep.join((str(ROOT / ".tools/bin"), os.environ.get("PATH", "")))
    found = shutil.which("uv", path=search)
    if found is None:
        pytest.skip("uv is neither in .tools/bin (make setup) nor on PATH")
    return found


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The wheel of the client, built from its source distribution, which has to contain the protos."""
    directory = tmp_path_factory.mktemp("wheel")
    command = [find_uv(), "build", "--quiet", "--python", sys.executable, "--out-dir", f"{directory}"]
    command.append(f"{ROOT / 'clients/python'}")
    subprocess.run(command, check=True, timeout=200)
    (built,) = directory.glob("primacy_client-*.whl")
    return built


@pytest.fixture(scope="module")
def python(wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The interpreter of a fresh virtual environment that has the wheel and what it asks for, nothing else."""
    environment = tmp_path_factory.mktemp("client") / "venv"
    uv = find_uv()
    subprocess.run([uv, "venv", "--quiet", "--python", sys.executable, environment], check=True, timeout=60)
    interpreter = environment / "bin" / "python"
    subprocess.run([uv, "pip", "install", "--quiet", "--python", interpreter, wheel], check=True, timeout=200)
    return interpreter


async def test_the_wheel_has_typed_stubs_of_every_package_and_nothing_else(wheel: Path) -> None:
    names = set(zipfile.ZipFile(wheel).namelist())
    for package in PACKAGES:
        module = f"primacy/{package}/v1/{package}_pb2"
        assert {f"{module}.py", f"{module}.pyi", f"{module}_grpc.py", f"{module}_grpc.pyi"} <= names
        assert f"primacy/{package}/v1/py.typed" in names
    assert {name.split("/")[0].split("-")[0] for name in names} == {"primacy", "primacy_client"}


async def test_stubs_import_without_the_product(python: Path) -> None:
    modules = [f"primacy.{package}.v1.{package}_pb2_grpc" for package in PACKAGES] + ["primacy.client"]
    code, out, err = await run(str(python), "-c", f"import {', '.join(modules)}; print('ok')")
    assert (code, out.strip()) == (0, "ok"), err


@dataclass(frozen=True, slots=True)
class Met:
    """What a client met that has the wheel alone, and the endpoint of the leader."""

    leader: str
    told: dict[str, object]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def met(python: Path, tmp_path_factory: pytest.TempPathFactory) -> Met:
    """Run the client, outside of the repository."""
    directory = tmp_path_factory.mktemp("client")
    script = directory / "client.py"
    script.write_text(CLIENT, encoding="utf-8")
    async with consensus_group(directory, size=2, extra=STEADY) as group:
        leader = await group.start()
        (follower,) = group.others(leader)
        code, out, err = await run(str(python), "-I", str(script), leader.api_endpoint, follower.api_endpoint)
    assert code == 0, err
    return Met(leader.api_endpoint, json.loads(out))


async def test_a_client_with_the_wheel_alone_calls_the_group(met: Met) -> None:
    assert met.told["product_is_absent"] is True
    assert (met.told["leader"], met.told["role"]) == (met.leader, "ROLE_LEADER")
    assert met.told["first_revision_is_known"] is True


async def test_a_client_with_the_wheel_alone_reads_error_details(met: Met) -> None:
    refused = met.told["code"], met.told["reason"], met.told["endpoint"]
    assert refused == ("FAILED_PRECONDITION", "NOT_LEADER", met.leader)


def install_product(directory: Path, resolution: str) -> Path:
    """Return the interpreter of a new environment with the wheel and its dependencies, ignoring the lock file."""

    def uv(*arguments: str | Path) -> None:
        subprocess.run([find_uv(), "--quiet", *arguments], cwd=directory, check=True, timeout=200)

    uv("build", "--wheel", "--python", sys.executable, "--out-dir", directory, ROOT)
    (product,) = directory.glob("primacy-*.whl")
    uv("venv", "--python", sys.executable, "venv")
    interpreter = directory / "venv" / "bin" / "python"
    # Only what the command line names counts as direct.
    declared = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]["dependencies"]
    options = ("--resolution", resolution, "--only-binary", ":all:", "--compile-bytecode")
    uv("pip", "install", "--python", interpreter, *options, product, *declared)
    return interpreter


@pytest.mark.mysql
@pytest.mark.parametrize("resolution", ["lowest-direct", "highest"])
async def test_installed_product_fails_over(tmp_path: Path, resolution: str) -> None:
    interpreter = install_product(tmp_path, resolution)
    for package in ("demo", "lab"):  # Without `services`, which has to come from the wheel.
        (tmp_path / package).symlink_to(ROOT / package)
    command = ("env", f"--chdir={tmp_path}", str(interpreter))

    code, _, err = await run(*command, "-c", IMPORT_ALL, deadline_s=60)
    assert code == 0, err
    code, _, err = await run(find_uv(), "pip", "install", "--python", str(interpreter), "rich", deadline_s=60)
    assert code == 0, err  # Only the demo needs it.
    code, out, err = await run(*command, "-m", "demo", deadline_s=200)
    assert code == 0, out + err
    assert " 0 lost" in out

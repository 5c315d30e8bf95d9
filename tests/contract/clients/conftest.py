import shutil
import subprocess

import pytest

from lab.errors import MissingPrerequisite
from tests.contract.clients.libraries import Libraries
from tests.contract.tools import ROOT
from tests.integration.client.scripted_primary import ScriptedPrimaryService


@pytest.fixture(scope="session")
def go_program(tmp_path_factory):
    if shutil.which("go") is None:
        raise MissingPrerequisite("go is not installed")
    program = tmp_path_factory.mktemp("go") / "application"
    subprocess.run(("go", "build", "-o", program, "./internal/contract"), cwd=ROOT / "clients/go", check=True)
    return program


@pytest.fixture
def libraries(go_program, tmp_path):
    return Libraries(go_program, tmp_path)


@pytest.fixture
def node():
    with ScriptedPrimaryService(repeats=True) as scripted:
        yield scripted

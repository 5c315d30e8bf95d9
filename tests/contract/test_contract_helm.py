"""What the Helm chart creates, as the real Helm renders it. `make test-helm` runs it on Kubernetes."""

import asyncio
import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import yaml

from lab import conda
from lab.nodes.certificates import Authority
from lab.nodes.scripted_node import ScriptedNode, cluster_named
from lab.ports import ports_in_a_row
from tests.contract.tools import ROOT

CONFIG = """
[mysql]
password_file = "password"
reader_user = "primacy_reader"
reader_password_file = 'reader_password'
replication_password_file="/etc/primacy/replication_password"  # See "docs".
tls_ca_file = "mysql-ca.pem"
# clone_password_file = "unused"

[gateway]
console_cert_file = "console.pem"

[consensus]
acknowledged_file = "/var/lib/primacy/acknowledged"

[[hooks.fence]]
exec.argv = ["sh", "/etc/primacy/fence.sh"]
"""


def render(directory: Path, *options: str, **values: object) -> dict[str, Any]:
    """Return the objects of a release by kind."""
    (file := directory / "values.yaml").write_text(json.dumps({"image": "i", "secretName": "secrets", **values}))
    helm = conda.find_program("helm", "kubernetes-helm=4")
    command = [helm, "template", "primacy", ROOT / "deploy/helm", "--namespace=db", f"--values={file}", *options]
    text = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    return {manifest["kind"]: manifest for manifest in yaml.safe_load_all(text) if manifest}


def readable_keys(pod: dict[str, Any], name: str) -> dict[str, set[str]]:
    """Return the keys of the Secret that each container of a pod can read; `*` stands for all of them."""
    volumes = {volume["name"]: volume for volume in pod["volumes"]}
    readable: dict[str, set[str]] = {container["name"]: set() for container in pod["containers"]}
    for container in pod["containers"]:
        for mount in container["volumeMounts"]:
            volume = volumes.get(mount["name"], {})  # The others are claims.
            for source in volume["projected"]["sources"] if "projected" in volume else [volume]:
                if "secret" in source:
                    keys = {item["key"] for item in source["secret"].get("items") or [{"key": "*"}]}
                    only = mount.get("subPathExpr", "").replace("$(POD)", name)
                    readable[container["name"]] |= keys & {only} if only else keys
    return readable


@pytest.mark.parametrize(
    ("values", "discovery", "recovery", "gateway"),
    [
        pytest.param({}, {"reader_password"}, {"password", "reader_password"}, set(), id="default"),
        pytest.param({"config": 'mysql.password_file = "one"'}, {"one"}, {"one"}, set(), id="one-account"),
        pytest.param({"config": ""}, set(), set(), set(), id="no-file"),
        pytest.param(
            {"config": CONFIG.replace("\n", "\r\n"), "recoveryFiles": ["upstream-crm", "password"]},
            {"reader_password", "mysql-ca.pem"},
            {"password", "reader_password", "replication_password", "mysql-ca.pem", "fence.sh", "upstream-crm"},
            {"console.pem"},
            id="further-files",
        ),
    ],
)
def test_container_mounts_only_its_own_passwords_and_keys(
    tmp_path: Path, values: dict[str, object], discovery: set[str], recovery: set[str], gateway: set[str]
) -> None:
    pod = render(tmp_path, **values)["StatefulSet"]["spec"]["template"]["spec"]
    own = {"ca.pem", "primacy-1.pem", "primacy-1.key"}
    assert readable_keys(pod, "primacy-1") == {
        "consensus": own,
        "discovery": own | discovery,
        "analysis": own,
        "recovery": own | recovery,
        "gateway": own | gateway,
    }


def test_only_an_upgrade_waits_and_not_for_the_pod_that_is_replaced_first(tmp_path: Path) -> None:
    assert "Job" not in render(tmp_path)
    objects = render(tmp_path, "--is-upgrade", nodes=5)
    job = objects["Job"]
    assert job["metadata"]["annotations"]["helm.sh/hook"] == "pre-upgrade"
    pod = job["spec"]["template"]
    assert pod["spec"]["containers"][0]["args"] == [
        f"primacy-{ordinal}.primacy.db.svc.cluster.local:14056" for ordinal in range(4)
    ]
    assert not objects["Service"]["spec"]["selector"].items() <= pod["metadata"]["labels"].items()


async def test_upgrade_names_the_node_that_it_waits_for(tmp_path: Path) -> None:
    job = (await asyncio.to_thread(render, tmp_path, "--is-upgrade"))["Job"]
    script = job["spec"]["template"]["spec"]["containers"][0]["command"][-1]
    node = Authority(tmp_path).issue("node1")
    files = {"tls_cert_file": node.cert, "tls_key_file": node.key, "tls_ca_file": node.ca}
    async with ScriptedNode(cluster_named("shop", 1)).behind_gateway(None, **files) as port:
        ready, down = f"127.0.0.1:{port}", f"127.0.0.1:{ports_in_a_row(1)}"
        command = (sys.executable, "-c", script, ready)
        assert await (await asyncio.create_subprocess_exec(*command)).wait() == 0

        waiting = await asyncio.create_subprocess_exec(*command, down, stdout=asyncio.subprocess.PIPE)
        assert waiting.stdout is not None
        lines = [(await waiting.stdout.readline()).decode() for _ in range(2)]
        waiting.kill()
        await waiting.communicate()
    assert [line.split()[0] for line in lines] == [down, down]

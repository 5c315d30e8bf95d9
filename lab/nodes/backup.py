"""The backup of a node of a `Suite`, and its restore, by the documented commands."""

import os
from pathlib import Path

from lab.dump import run_program
from lab.nodes.command_line import primacy
from lab.nodes.suite import SuiteNode
from services.shared.runtime.config.values import CONFIG_VARIABLE


class NodeBackup:
    """One backup; `directory` is the one that `suite_of` was given."""

    def __init__(self, node: SuiteNode, directory: Path) -> None:
        self._node = node
        self._data_dir = directory / "suite/nodes" / node.name
        self._archive = str(directory / "backup.tar")
        self._config_file = directory / "etc/primacy.toml"

    async def take(self) -> None:
        """Back up the running node."""
        self._config_file.parent.mkdir()
        self._config_file.write_text(f'data_dir = "{self._data_dir}"\n')
        await self._run("backup", self._archive)

    async def restore(self) -> None:
        """Destroy the node with its stores, and restore these as a new group. The node is not started."""
        self._node.kill()
        for store in self._data_dir.glob("*.db*"):
            store.unlink()
        await run_program(["tar", "--extract", "--file", self._archive, "--directory", "/"])
        await self._run("force-new-group", "--i-accept-loss")

    async def _run(self, *arguments: str) -> None:
        done = await primacy("node", *arguments, environment={**os.environ, CONFIG_VARIABLE: str(self._config_file)})
        assert done.code == 0, done

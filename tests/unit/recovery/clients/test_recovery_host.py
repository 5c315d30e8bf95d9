"""What a node reports about its own disk, files and hooks."""

import socket
from pathlib import Path

import pytest

from lab.errors import MissingPrerequisite
from lab.small_disk import small_disk
from services.recovery.clients.host import HostChecks
from services.recovery.clients.node_files import hook_problems
from services.recovery.core.model.hooks import NO_HOOKS, CallService, Hook, HookPoint, Hooks, PostEvent, RunProgram
from services.recovery.settings import RecoverySettings
from tests.support.company_network import web_proxy


def reasons(check: HostChecks) -> list[str]:
    return [problem.reason for problem in check()]


def test_disk_is_reported_before_it_is_full(tmp_path: Path) -> None:
    with small_disk(tmp_path / "data", 130) as directory:
        if directory is None:
            raise MissingPrerequisite("mounting a file system needs root")
        check = HostChecks(RecoverySettings(data_dir=directory), lambda: NO_HOOKS)
        assert reasons(check) == []
        (directory / "export").write_bytes(bytes(3 << 20))
        assert reasons(check) == ["node-disk-nearly-full"]


def test_receivers_of_hooks_are_reported_until_they_listen(tmp_path: Path) -> None:
    with socket.socket() as receiver:
        receiver.bind(("127.0.0.1", 0))
        endpoint = f"127.0.0.1:{receiver.getsockname()[1]}"
        actions = {"service": CallService(endpoint)} | {"url": PostEvent(f"http://{endpoint}/secret")}
        hooks = Hooks(tuple(Hook(HookPoint.FENCE, name, action) for name, action in actions.items()))
        check = HostChecks(RecoverySettings(data_dir=tmp_path / "unused"), lambda: hooks)
        assert reasons(check) == ["hook-unreachable"] * 2
        assert "secret" not in str(check())
        receiver.listen()
        assert reasons(check) == []


async def test_receiver_behind_a_proxy_needs_only_the_proxy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.socket() as receiver:
        receiver.bind(("127.0.0.1", 0))
        hooks = Hooks((Hook(HookPoint.FENCE, "url", PostEvent(f"http://127.0.0.1:{receiver.getsockname()[1]}/")),))
        async with web_proxy(monkeypatch):
            assert reasons(HostChecks(RecoverySettings(data_dir=tmp_path / "unused"), lambda: hooks)) == []


@pytest.mark.parametrize(
    ("first_line", "starts"),
    [
        ("#!/bin/sh -e", True),
        ("#!/usr/bin/env sh", True),
        ("#!/usr/bin/env -S sh -e", True),
        ("#!/usr/bin/env python1", False),
        ("#!/bin/sh\r", False),
    ],
)
def test_script_of_a_hook_needs_its_interpreter(tmp_path: Path, first_line: str, starts: bool) -> None:
    script = tmp_path / "fence"
    script.touch(0o700)
    script.write_text(f"{first_line}\n")
    hooks = Hooks((Hook(HookPoint.FENCE, "power", RunProgram((str(script),))),))
    assert [problem.reason for problem in hook_problems("node1", hooks)] == ([] if starts else ["hook-missing"])

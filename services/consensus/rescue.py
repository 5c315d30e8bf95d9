"""`python -m services.consensus.rescue`: inspects, copies and rescues the store of one member.

    rescue inspect --store URL [--acknowledged-file FILE] [--output text|json]
        Prints member, group, term, vote, positions, last index, digest, members, quarantine and audit. Changes nothing;
        the member may be running.
    rescue backup --store URL --to FILE [--output text|json]
        Copies a SQLite store to a new file while the member is running. For a MySQL store, use
        `mysqldump --single-transaction SCHEMA`; the error message says so, too.
    rescue recover --store URL [--i-accept-loss] [--acknowledged-file FILE] [--output text|json]
        Makes the store the only member of a new group: a configuration of this member alone at its last term + 1000,
        a new group id, a new incarnation, a row in the audit, automatic recovery off. The member must be stopped.
        Without `--i-accept-loss` it prints what would be done, changes nothing and exits with 64.

Without `--store`, the settings of this node name the store and the acknowledged file.

Exit codes: 0 success, 2 invalid arguments, 64 the loss was not accepted, 74 the store is damaged, 75 the database
cannot be reached, 78 the store or the target must not be used (another process uses it, the file exists). With
`--output json`, standard output is one JSON object; errors are one line on standard error.
"""

import argparse
import json
import os
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from services.consensus.ports import EXIT_STORE, EXIT_STORE_LOST, StoreError, StoreLost, StoreRefused
from services.consensus.settings import ConsensusSettings
from services.consensus.store.rescue import (
    TERMS,
    copy_store,
    describe,
    give_to_directory_owner,
    only_member,
    read_only,
    recover,
)
from services.shared.runtime.config.nodes import Service
from services.shared.runtime.config.settings import load_settings
from services.shared.runtime.config.values import EXIT_CONFIG

EXIT_NOT_ACCEPTED: Final = 64
"""Exit code of `recover` when the loss was not accepted (sysexits.h, EX_USAGE)."""


def main(arguments: Sequence[str] | None = None) -> int:
    """Run one command and return the exit code."""
    given = _parser().parse_args(arguments)
    if given.store is None:
        settings = load_settings(ConsensusSettings, os.environ)
        given.store = settings.store_of(Service.CONSENSUS)
        given.acknowledged_file = given.acknowledged_file or settings.acknowledged_file
    try:
        code, report = _COMMANDS[given.command](given)
    except StoreError as error:
        sys.stderr.write(f"rescue: {error}\n")
        return _exit_code(error)
    sys.stdout.write(json.dumps(report) + "\n" if given.output == "json" else _as_text(report))
    if code == EXIT_NOT_ACCEPTED:
        sys.stderr.write("rescue: nothing was changed; repeat with --i-accept-loss to go on\n")
    return code


def _inspect(given: argparse.Namespace) -> tuple[int, dict[str, Any]]:
    return 0, describe(*read_only(given.store, given.acknowledged_file))


def _backup(given: argparse.Namespace) -> tuple[int, dict[str, Any]]:
    copy_store(given.store, given.to)
    # Reading the copy also verifies it.
    return 0, {"file": str(given.to), **describe(*read_only(f"sqlite:///{given.to.absolute()}"))}


def _recover(given: argparse.Namespace) -> tuple[int, dict[str, Any]]:
    reading, beside = read_only(given.store, given.acknowledged_file)
    summary = describe(reading, beside)
    report = {
        "member_id": summary["member_id"],
        "name": only_member(reading).name,
        "last_index": summary["last_index"],
        "last_term": summary["last_term"],
        "applied_index": summary["applied_index"],
        "former_group_id": summary["group_id"],
        "former_members": summary["members"],
        "quarantine": summary["quarantine"],
    }
    if not given.i_accept_loss:
        return EXIT_NOT_ACCEPTED, {**report, "recovered": False, "term": summary["current_term"] + TERMS}
    try:
        group = recover(given.store, summary["member_id"], given.acknowledged_file)
    finally:
        give_to_directory_owner(given.store, summary["member_id"], given.acknowledged_file)
    return 0, {
        **report,
        "recovered": True,
        "group_id": group.member.group_id,
        "incarnation": group.member.incarnation,
        "term": group.entry.term,
        "configuration_index": group.entry.index,
    }


_COMMANDS: Final = {"inspect": _inspect, "backup": _backup, "recover": _recover}


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m services.consensus.rescue", description="Inspect, copy or rescue the store of one member."
    )
    commands = parser.add_subparsers(dest="command", required=True)
    for name, what in (
        ("inspect", "Show the content of a store."),
        ("backup", "Copy a SQLite store while its member is running."),
        ("recover", "Make a store the only member of a new group, after a majority was lost for good."),
    ):
        command = commands.add_parser(name, help=what, description=what)
        command.add_argument("--store", metavar="URL", help="default: that of this node")
        command.add_argument("--output", choices=("text", "json"), default="text")
        command.add_argument("--acknowledged-file", type=Path, help="file named by PRIMACY_CONSENSUS_ACKNOWLEDGED_FILE")
        if name == "backup":
            command.add_argument("--to", required=True, type=Path, metavar="FILE", help="new file")
        if name == "recover":
            command.add_argument(
                "--i-accept-loss",
                action="store_true",
                help="accept that everything missing from this store is lost for good",
            )
    return parser


def _exit_code(error: StoreError) -> int:
    match error:
        case StoreRefused():
            return EXIT_CONFIG
        case StoreLost():
            return EXIT_STORE_LOST
        case _:
            return EXIT_STORE


def _as_text(report: dict[str, Any]) -> str:
    return "".join(
        f"{name}: {value if isinstance(value, str) else json.dumps(value)}\n" for name, value in report.items()
    )


if __name__ == "__main__":
    sys.exit(main())

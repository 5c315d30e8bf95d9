"""`primacy access accounts`: the SQL for primacy's accounts on the database servers."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, TypedDict

import typer

from services.ctl.arguments import password_of
from services.ctl.failure import CtlError, Exit
from services.ctl.session import Output, command
from services.ctl.text import line
from services.shared.mysql.account_sql import as_script, set_password_statements

app = typer.Typer(
    help="Print the SQL for primacy's MySQL accounts. It has hashes in place of passwords.", no_args_is_help=True
)


class AccountScript(TypedDict):
    sql: str


@command(app, "set-password")
def set_password(
    output: Output[AccountScript],
    user: Annotated[str, typer.Argument(metavar="USER", help="Such as primacy or primacy_reader.")],
    password_file: Annotated[
        Path | None, typer.Option(metavar="FILE", help="File with the new password. Default: ask.")
    ] = None,
    retain_current: Annotated[
        bool, typer.Option("--retain-current", help="The present password stays valid too; not on MySQL 5.7.")
    ] = False,
) -> None:
    """Print the SQL that changes the password of an account, for all its hosts.

    Pipe it into `mysql` on the primary of each cluster. To rotate a password, run it once with --retain-current, change
    the password file on each node, and run it again without that option.
    """
    if not (password := password_of(user, password_file, "this command needs --password-file")):
        raise CtlError("the password is empty", Exit.USAGE)
    _show(output, as_script(set_password_statements(user, password, retain_current=retain_current)))


def _show(output: Output[AccountScript], script: str) -> None:
    output.show([line(text) for text in script.splitlines()], {"sql": script})

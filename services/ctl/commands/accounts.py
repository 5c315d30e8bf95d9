"""`primacy access accounts`: the SQL for primacy's accounts on the database servers."""

from copy import replace
from pathlib import Path
from typing import Annotated, TypedDict

import typer

from services.ctl.arguments import password_of
from services.ctl.client import GET_STATUS, members
from services.ctl.command import Output, command
from services.ctl.failure import CtlError, Exit, file_errors
from services.ctl.node_files import NodeFiles, accounts_script
from services.ctl.session import CommandSession
from services.ctl.text import line
from services.shared.mysql.account_hosts import as_account_hosts
from services.shared.mysql.account_sql import as_script, set_password_statements
from services.shared.runtime.config.values import read_secret
from services.shared.runtime.own_address import addresses_of

app = typer.Typer(
    help="Print the SQL for primacy's MySQL accounts. It has hashes in place of passwords.", no_args_is_help=True
)


class AccountScript(TypedDict):
    sql: str


@command(app)
async def create(
    session: CommandSession[AccountScript],
    host: Annotated[
        list[str] | None,
        typer.Option(metavar="PATTERN", help="An address, or a pattern such as 10.%; repeatable. Default: the nodes."),
    ] = None,
) -> None:
    """Print the SQL that creates the accounts of this node's configuration: for a further cluster, or a further host.

    Run it as root on a node, and pipe it into `mysql` on the primary. Existing accounts keep their passwords. Without
    --host, the leader adds the accounts for the servers once it has discovered them.
    """
    with file_errors():
        files = NodeFiles.of(None)
        if not files.member_id:
            raise CtlError("run this as root on a node that `primacy init` or `primacy join` has set up", Exit.REFUSED)
        accounts = files.accounts()
        for account in accounts:
            read_secret(files.config_file.parent / account.password_file)  # Otherwise it would be a generated one.
    if host:
        accounts = [replace(account, hosts=host) for account in accounts]
    else:
        accounts = [account for account in accounts if account.is_managed]
        if not any(account.is_for_nodes for account in accounts):
            raise CtlError("give --host: the accounts of this group are for hosts that you have chosen", Exit.USAGE)
        nodes = members(await session.suite.first(GET_STATUS))
        addresses = as_account_hosts(addresses_of(node.host for node in nodes))
        accounts = [replace(account, hosts=addresses if account.is_for_nodes else ()) for account in accounts]
    script = accounts_script(accounts)
    session.show(lambda: map(line, script.splitlines()), {"sql": script})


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

    Pipe it into `mysql` on the primary of each cluster. To rotate a password, run it with --retain-current, change
    the password file on each node, and run it again without that option.
    """
    if not (password := password_of(user, password_file, "this command needs --password-file")):
        raise CtlError("the password is empty", Exit.USAGE)
    script = as_script(set_password_statements(user, password, retain_current=retain_current))
    output.show(map(line, script.splitlines()), {"sql": script})

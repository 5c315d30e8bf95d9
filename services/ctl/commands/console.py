"""`primacy console`: the web console, with a link that signs the user in."""

import socket
import time
from pathlib import Path
from typing import Annotated, Final, TypedDict
lazy import tempfile
lazy import webbrowser
lazy from html import escape
lazy from urllib.parse import quote

import typer

from services.ctl.command import command
from services.ctl.failure import CtlError, Exit
from services.ctl.session import CommandSession
from services.ctl.text import line, strong
from services.shared.runtime.config.nodes import NodeAddress, Service

_READ_S: Final = 3.0
"""How long a browser may take to read the page that leads it to the console."""


class Console(TypedDict):
    url: str


@command()
async def console(
    session: CommandSession[Console],
    browser: Annotated[bool, typer.Option(help="Open a browser; otherwise only print the address.")] = True,
) -> None:
    """Open the web console in a browser.

    On this machine the console identifies you by your Unix user. With TLS the browser is signed in with the token of
    PRIMACY_CTL_TOKEN_FILE; without one, it needs a client certificate or asks for a token.
    """
    settings = session.suite.settings
    endpoint = _first_that_listens(await session.suite.current() or session.suite.nodes, session.suite.timeout_s)
    url = f"{'https' if settings.tls_enabled else 'http'}://{endpoint}/"
    session.show(lambda: [line("console: ", strong(url))], {"url": url})
    if browser:
        open_signed_in(url, settings.token_for(endpoint))


def _first_that_listens(nodes: tuple[NodeAddress, ...], timeout_s: float) -> str:
    for node in nodes:
        try:
            with socket.create_connection((node.host, node.base_port + Service.GATEWAY.value), timeout_s):
                return node.endpoint(Service.GATEWAY)
        except OSError:
            continue
    where = ", ".join(node.endpoint(Service.GATEWAY) for node in nodes)
    raise CtlError(f"no gateway responds at {where}", Exit.UNAVAILABLE)


def open_signed_in(url: str, token: str) -> None:
    """Open a browser at the console.

    Other users of this machine can read the command line of a browser. So it gets the token from a page that only this
    user can read, and that is removed a moment later.

    Raises:
        CtlError: There is no browser here.
    """
    if not token:
        _open(url)
        return
    target = escape(f"{url}#token={quote(token, safe='')}&/")
    with tempfile.TemporaryDirectory(prefix="primacy-") as directory:  # Only its owner can enter it.
        page = Path(directory) / "console.html"
        page.write_text(f'<!doctype html><meta http-equiv="refresh" content="0; url={target}">', encoding="utf-8")
        _open(page.as_uri())
        time.sleep(_READ_S)


def _open(address: str) -> None:
    if not webbrowser.open(address):
        raise CtlError("there is no browser on this machine: open the address above in yours", Exit.REFUSED)

"""`primacy node inspect` and `force-new-group`: they start `python -m services.consensus.rescue` on a store."""

from typing import Annotated, Final, NotRequired, TypedDict

import typer

from services.ctl.command import Output, command
from services.ctl.failure import Exit
from services.ctl.program import end_as, run_program

_STORE_URL: Final = "PRIMACY_CONSENSUS_STORE_URL"
_RESCUE: Final = "services.consensus.rescue"
_EXITS: Final = {0: Exit.OK, 2: Exit.USAGE, 64: Exit.REFUSED, 74: Exit.WRONG, 75: Exit.UNAVAILABLE, 78: Exit.REFUSED}
StoreOption = Annotated[
    str, typer.Option(metavar="URL", help="The store, as in the setting store_url. Default: that of this node.")
]


class StoredMember(TypedDict):
    member_id: int
    name: str
    kind: str
    raft_endpoint: str


class StoreEvent(TypedDict):
    time_ms: int
    action: str
    detail: str


class Store(TypedDict):
    """`rows` has the number of rows by table; `quarantine` is why the store cannot be trusted, else empty."""

    member_id: int
    group_id: str
    group_name: str
    incarnation: str
    current_term: int
    voted_for: int
    last_index: int
    last_term: int
    applied_index: int
    applied_term: int
    mark_index: int
    mark_term: int
    state_digest: str
    configuration_index: int
    members: list[StoredMember]
    rows: dict[str, int]
    quarantine: str
    audit: list[StoreEvent]


class NewGroup(TypedDict):
    """The optional fields are present if `recovered`."""

    member_id: int
    name: str
    last_index: int
    last_term: int
    applied_index: int
    former_group_id: str
    former_members: list[StoredMember]
    quarantine: str
    recovered: bool
    term: int
    group_id: NotRequired[str]
    incarnation: NotRequired[str]
    configuration_index: NotRequired[int]


@command()
def inspect(output: Output[Store], store: StoreOption = "") -> None:
    """Show the content of a member's store: last term and index, members, digest. Changes nothing."""
    run_rescue("inspect", "--output", output.format.value, store=store)


@command()
def force_new_group(
    output: Output[NewGroup],
    store: StoreOption = "",
    i_accept_loss: Annotated[
        bool, typer.Option("--i-accept-loss", help="Do it, and accept the loss of data that only the lost members had.")
    ] = False,
) -> None:
    """Make a stopped node the only one of a new group, after a majority was lost for good.

    Use the surviving store with the highest last term and index (`primacy node inspect`), or else a backup.
    Without --i-accept-loss it only shows what it would do. The new group publishes primaries only after reading the
    servers, and starts with automatic recovery off. The old nodes cannot reconnect by accident.
    """
    run_rescue("recover", "--output", output.format.value, *(["--i-accept-loss"] if i_accept_loss else []), store=store)


def run_rescue(*arguments: str, store: str = "", quiet: bool = False) -> None:
    """Run the rescue program on a store, by default that of this node; exit with its code unless it succeeds."""
    end_as(run_program(_RESCUE, arguments, capture=quiet, environment={_STORE_URL: store} if store else {}), _EXITS)

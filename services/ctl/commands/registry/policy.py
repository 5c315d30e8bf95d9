"""`primacy policy`: limits of automatic recovery."""

from __future__ import annotations

import enum
from typing import Annotated

import typer
from primacy.consensus.v1 import registry_pb2 as pb
from primacy.recovery.v1 import policy_pb2

from services.ctl.arguments import names_instance, parse_endpoint, parse_optional_span
from services.ctl.client import RECOVERY
from services.ctl.commands.registry.requests import (
    Author,
    ExpiryOption,
    ForceOption,
    FreshOption,
    WhyOption,
    item_command,
    write,
)
from services.ctl.session import CommandSession, command
from services.ctl.views.registry import standing_lines
from services.shared.registry.policy import Mode, WithoutObservers

ScopeArgument = Annotated[
    str, typer.Argument(metavar="SCOPE", help="fleet, a cluster (its id, alias or any member), or HOST:PORT.")
]
app = typer.Typer(
    name="policy", help="What automatic recovery may do, and how much data may be lost.", no_args_is_help=True
)


class LossChoice(enum.StrEnum):
    """How much a failover may lose."""

    LOSSLESS = "lossless"
    BOUNDED = "bounded"
    AVAILABILITY_FIRST = "availability-first"


@command(app, "set")
async def set_policy(
    by: Author,
    session: CommandSession,
    scope: ScopeArgument,
    reason: WhyOption,
    mode: Annotated[Mode | None, typer.Option(help="What automatic recovery may do.")] = None,
    loss: Annotated[LossChoice | None, typer.Option(help="How much a failover may lose.")] = None,
    max_lost: Annotated[
        int | None, typer.Option(min=0, help="Maximum number of lost transactions for `bounded`.")
    ] = None,
    fence: Annotated[
        bool | None,
        typer.Option("--fence/--no-fence", help="Whether the former primary must be fenced before a promotion."),
    ] = None,
    observers: Annotated[int | None, typer.Option(min=1, help="Number of nodes that must find a primary dead.")] = None,
    without: Annotated[WithoutObservers | None, typer.Option(help="What to do if fewer nodes do.")] = None,
    block_period: Annotated[
        str,
        typer.Option(
            metavar="DURATION", help="Time after a promotion during which no other automatic promotion starts."
        ),
    ] = "",
    span: ExpiryOption = "",
    force: ForceOption = False,
) -> None:
    """Set the policy of a scope, replacing an existing one. Omitted parts are inherited from the wider scope.

    Exit code 2 if the policy contradicts itself or related policies.
    """
    policy = pb.Policy(
        mode=pb.Policy.Mode.Value(f"MODE_{mode.name if mode else 'UNSPECIFIED'}"),
        loss_rule=pb.Policy.LossRule.Value(f"LOSS_RULE_{loss.name if loss else 'UNSPECIFIED'}"),
        max_lost_transactions=max_lost,
        fence_required=fence,
        min_observers=observers,
        without_observers=pb.Policy.WithoutObservers.Value(
            f"WITHOUT_OBSERVERS_{without.name if without else 'UNSPECIFIED'}"
        ),
        block_period=parse_optional_span(block_period),
    )
    request = pb.SetPolicyRequest(policy=policy, expire_after=parse_optional_span(span), force=force, **by.fields)
    await write(session, lambda stub: stub.SetPolicy, request, subject=scope)


@item_command(app, "delete", pb.DeletePolicyRequest)
def delete(subject: ScopeArgument) -> None:
    """Delete the policy of a scope, which then inherits from the wider one. Exit code 3 if it has none."""


@item_command(app, "list", pb.ListPoliciesRequest)
def show(fresh: FreshOption = False) -> None:
    """List policies."""


@command(app, "show")
async def show_effective(
    session: CommandSession,
    scope: Annotated[
        str,
        typer.Argument(metavar="SCOPE", help="A cluster (its id, alias or any member), or HOST:PORT; default: fleet."),
    ] = "fleet",
) -> None:
    """Show the effective policy of a scope with the source of each part, and the global switch and brake."""
    request = policy_pb2.GetPolicyRequest(cluster="" if scope == "fleet" or names_instance(scope) else scope)
    if names_instance(scope):
        request.instance.CopyFrom(parse_endpoint(scope))
    standing = await session.suite.first(RECOVERY.call(lambda stub: stub.GetPolicy, request))
    session.show(lambda: standing_lines(standing), standing)

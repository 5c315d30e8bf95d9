"""`primacy policy`: limits of automatic recovery."""

import enum
import inspect
import re
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from typing import Annotated, Any, Final, TypedDict, get_args, get_type_hints

import typer
from primacy.advice.v1.impact_pb2 import Impact
from primacy.consensus.v1 import registry_pb2 as pb
from primacy.discovery.v1 import discovery_pb2
from primacy.recovery.v1 import policy_pb2, recovery_pb2

from services.ctl.arguments import FullPlanOption, PlanOption, YesOption, parse_endpoint, parse_optional_span
from services.ctl.client import DISCOVERY, RECOVERY, REGISTRY
from services.ctl.command import command
from services.ctl.commands.registry.requests import (
    Author,
    ExpiryOption,
    ForceOption,
    FreshOption,
    WhyOption,
    item_command,
    set_subject,
    suggesting_force,
)
from services.ctl.failure import CtlError, Exit, usage_errors
from services.ctl.output import OutputFormat
from services.ctl.prompt import can_ask
from services.ctl.session import CommandSession, continues
from services.ctl.text import line, warn, wrapped
from services.shared.registry.policy import (
    FIELDS,
    SIZES,
    TEXTS,
    Durability,
    Mode,
    Policy,
    option_name,
    stored_policy,
    value_text,
    values_of,
)
from services.shared.runtime.config.patterns import matches_host
from services.shared.runtime.config.values import parse_duration, parse_size
from services.shared.topology.key import is_endpoint, key_of
from services.shared.wording import quoted
lazy from services.ctl.commands.registry.durability import (
    await_durability,
    await_release,
    durability_lines,
    option_file_lines,
    plan_durability,
    require_fleet_privileges,
)
lazy from services.ctl.confirmation import bind, dry_run
lazy from services.ctl.views.impact import impact_lines
lazy from services.ctl.views.registry import planned_policy_line, standing_lines, written_line

ScopeArgument = Annotated[
    str, typer.Argument(metavar="SCOPE", help="fleet, a cluster (its name or id), or HOST:PORT for one server.")
]
app = typer.Typer(help="Decide what automatic recovery may do, and how much it may lose.", no_args_is_help=True)


_TYPES: Final = {name: (get_args(hint) or (hint,))[0] for name, hint in get_type_hints(Policy).items()}
"""The type of each field of the policy, or of its elements."""
_UNATTAINABLE: Final = (recovery_pb2.PLAN_REFUSAL_NOT_SUPPORTED, recovery_pb2.PLAN_REFUSAL_PRIVILEGES_MISSING)

_HELP_SECTIONS: Final = {
    "What is protected": "mode|durability|degrade_after|loss_rule|max_lost_transactions|fence_required",
    "When a primary counts as failed": r"\w+_observers|(failure|stall)_timeout|block_period|recover_read_only_primary",
    "Which replica is promoted": r"\w*promot\w+|(prevent|lower|rescue)_\w+|replica_wait|\w+_filters",
    "Repairs": r"rewind|(reopen|rejoin|rebuild|start|detach)_\w+|move_events|\w*intermediate\w*",
    "Comparison of rows": r"verify_\w+",
    "Binary logs": "purge_logs_older_than|max_log_size",
    "Planned work and routing": ".*",
}
"""A field is listed in the first section whose pattern matches its name."""


def _duration(text: str) -> timedelta:
    with usage_errors():
        return parse_duration(text)


def _size(text: str) -> int:
    with usage_errors():
        size = parse_size(text)
    if size >= 2**63:
        raise CtlError(f"{text[:20]} is too large", Exit.USAGE)
    return size


def _option(name: str) -> inspect.Parameter:
    """Return the option that sets a field of the policy."""
    kind, flag = _TYPES[name], f"--{option_name(name)}"
    details: dict[str, Any] = {}
    if kind is bool:
        flag += f"/--no-{option_name(name)}"
    elif name in SIZES:
        details = {"metavar": "SIZE", "parser": _size}
    elif kind is int:
        details = {"min": 0, "max": 2**32 - 1}
    elif kind is timedelta:
        details = {"metavar": "DURATION", "parser": _duration}
    elif kind is str:
        kind = str if name in TEXTS else list[str]
    else:
        choices: Any = enum.StrEnum  # With the spelling of the command line: `availability-first`.
        kind = choices(kind.__name__, {member.name: value_text(member) for member in kind})
    details["rich_help_panel"] = next(title for title, names in _HELP_SECTIONS.items() if re.fullmatch(names, name))
    annotation: Any = Annotated[kind | None, typer.Option(flag, help=FIELDS[name].metadata["summary"], **details)]
    return inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=None, annotation=annotation)


def _with_policy_options(function: Callable[..., Any]) -> Callable[..., Any]:
    """Declare one option per field of the policy in place of the `**` parameter of a command."""
    *parameters, _ = inspect.signature(function).parameters.values()
    vars(function)["__signature__"] = inspect.Signature([*parameters, *map(_option, FIELDS)])
    return function


class PolicyOrPlan(TypedDict, total=False):
    """The policy as it is stored, or with --plan as it would be; `plan` instead with --plan and --durability."""

    policy: pb.Policy
    impact: Impact
    plan: recovery_pb2.Plan


@command(app, "set")
@_with_policy_options
async def set_policy(
    by: Author,
    session: CommandSession[PolicyOrPlan],
    scope: ScopeArgument,
    reason: WhyOption,
    replace: Annotated[bool, typer.Option("--replace", help="Remove all other fields from the scope.")] = False,
    plan: Annotated[
        bool, typer.Option("--plan", "--dry-run", help="Only show the result, or the steps of --durability.")
    ] = False,
    full: FullPlanOption = False,
    span: ExpiryOption = "",
    force: ForceOption = False,
    yes: YesOption = False,
    **options: Any,
) -> None:
    """Set fields of the policy of a scope, and keep its others. Fields that it does not set are inherited.

    It shows each value before and after. At a terminal, it asks before it gives up protection, and with --replace.
    With --durability for a cluster, it shows the statements and the price, and waits until they are in force.
    A strict cluster that leaves the mode `act` loses the settings that depend on primacy, as with --undo-settings.
    Exit code 2 if the policy contradicts itself or related policies.
    """
    values = {
        name: _TYPES[name][value.name] if isinstance(value, enum.Enum) else value
        for name, value in options.items()
        if value is not None
    }
    if not values:
        raise CtlError("no field of the policy is given; `primacy policy set --help` lists them", Exit.USAGE)
    request = pb.SetPolicyRequest(
        policy=stored_policy(**values), expire_after=parse_optional_span(span), force=force, **by.fields
    )
    request.update_mask.paths.extend(["*"] if replace else [*values, "expire_after"])
    await set_subject(session.suite, request, scope)
    if "durability" in values and request.policy.instance:
        problem = "durability is set for a cluster or the fleet, not for one server"
        raise CtlError(f"{problem}; name the cluster as `primacy cluster primaries` lists it", Exit.USAGE)
    await _show_excluded(session, request.policy)
    is_bound = not yes and can_ask(session.output)
    if not (plan or is_bound or "durability" in values):
        await _store(session, request, scope, None)
        return
    with suggesting_force():
        planned = await dry_run(session, REGISTRY.call(lambda stub: stub.SetPolicy, request))
    if "durability" in values:
        await _set_durability(session, request, scope, planned.impact, only_plan=plan, full=full, is_bound=is_bound)
    elif plan:
        lines = wrapped([*impact_lines(planned.impact), planned_policy_line(planned.policy, scope)])
        session.show(lambda: lines, {"policy": planned.policy, "impact": planned.impact})
    else:
        session.show_progress(*impact_lines(planned.impact))
        await _store(session, request, scope, planned.impact, is_bound=True)


async def _show_excluded(session: CommandSession[PolicyOrPlan], policy: pb.Policy) -> None:
    """List the servers that each of `promotion_ignore_hosts` matches. A policy can also be set without discovery."""
    if not policy.promotion_ignore_hosts:
        return
    request = discovery_pb2.ListInstancesRequest(cluster=policy.cluster_id)
    with suppress(CtlError):
        servers = (await session.suite.all(DISCOVERY, lambda stub: stub.ListInstances, request)).instances
        for pattern in policy.promotion_ignore_hosts:
            matched = ", ".join(server.endpoint for server in servers if matches_host(pattern, key_of(server.endpoint)))
            session.show_progress(
                line(pattern, f" excludes {matched}" if matched else warn(" matches no known server"))
            )


async def _store(
    session: CommandSession[PolicyOrPlan],
    request: pb.SetPolicyRequest,
    scope: str,
    shown: Impact | None,
    *,
    is_bound: bool = False,
) -> None:
    """Store a policy, and show its impact unless that was `shown` before."""
    if shown is not None and is_bound:
        is_replacing = "*" in request.update_mask.paths and bool(shown.value_changes)
        bind(request, shown, asks=is_replacing or bool(shown.gives_up))
    with suggesting_force():
        stored = await session.suite.leader(REGISTRY.call(lambda stub: stub.SetPolicy, request))
    lines = [*(impact_lines(stored.impact) if shown is None else ()), written_line(stored.policy, scope)]
    session.show(lambda: wrapped(lines), {"policy": stored.policy, "impact": stored.impact})
    if values_of(request.policy).get("mode", Mode.ACT) is not Mode.ACT:
        await await_release(session, stored.policy)


async def _set_durability(
    session: CommandSession[PolicyOrPlan],
    request: pb.SetPolicyRequest,
    scope: str,
    impact: Impact,
    *,
    only_plan: bool,
    full: bool,
    is_bound: bool,
) -> None:
    """Show the plan, store the policy, and wait for its effect. It can be lowered while the primary is down."""
    durability: Durability = values_of(request.policy)["durability"]
    if not request.policy.cluster_id and durability is not Durability.ASYNC and not request.force:
        await require_fleet_privileges(session, request.policy)
    is_checked = bool(request.policy.cluster_id) and (only_plan or not request.force)
    plan = await plan_durability(session, request.policy) if is_checked else recovery_pb2.Plan()
    is_held = plan.refusal == recovery_pb2.PLAN_REFUSAL_NOT_ENABLED
    if plan.refusal and not is_held and (durability.is_strict or plan.refusal in _UNATTAINABLE):
        raise CtlError(f"durability {value_text(durability)} is refused: {plan.refusal_reason}", Exit.REFUSED)
    is_text = session.output is not OutputFormat.JSON
    if only_plan or is_text:
        needs_operator = not only_plan and any(step.remaining_statements for step in plan.steps)  # Never cut short.
        session.show_progress(*impact_lines(impact))
        session.show(lambda: durability_lines(plan, full=full or needs_operator), {"plan": plan, "impact": impact})
    if only_plan:
        return
    await _store(session, request, scope, impact, is_bound=is_bound)
    if is_held:
        raise CtlError(f"the policy is stored, but not applied while {plan.refusal_reason}", Exit.REFUSED)
    if is_checked and not plan.refusal:
        session.show_progress(line("waiting until the servers have their settings"))
        with continues("the policy is stored, and recovery continues to apply it"):
            await await_durability(session, request.policy)
        session.show_progress(line(f"The servers are configured for durability {value_text(durability)}."))
        if any(step.statements and option_file_lines(step) for step in plan.steps):
            session.show_progress(
                line("Their option files take effect at a restart. To restart them now, one at a time:"),
                line(f"  primacy roll {quoted(scope)} -- ssh {{host}} sudo systemctl restart mariadb"),
            )


@command(app, "delete")
async def delete(
    by: Author,
    session: CommandSession[pb.Policy | PolicyOrPlan],
    scope: ScopeArgument,
    yes: YesOption = False,
    plan: PlanOption = False,
) -> None:
    """Delete the policy of a scope, which then inherits from the wider one. Exit code 3 if it has none.

    It shows each value before and after. At a terminal, it asks before it gives up protection.
    """
    request = pb.DeletePolicyRequest(**by.fields)
    await set_subject(session.suite, request, scope)
    call = REGISTRY.call(lambda stub: stub.DeletePolicy, request)
    if plan:
        planned = await dry_run(session, call)
        lines = wrapped([*impact_lines(planned.impact), line("plan; nothing was changed")])
        session.show(lambda: lines, {"policy": planned.policy, "impact": planned.impact})
        return
    is_bound = not yes and can_ask(session.output)
    if is_bound:
        impact = (await dry_run(session, call)).impact
        session.show_progress(*impact_lines(impact))
        bind(request, impact, asks=bool(impact.gives_up))
    deleted = await session.suite.leader(call)
    if not is_bound:
        session.show_progress(*impact_lines(deleted.impact))
    session.show(lambda: wrapped([written_line(deleted.policy, scope, removed=True)]), deleted.policy)
    if any((change.name, change.before) == ("mode", Mode.ACT.value) for change in deleted.impact.value_changes):
        await await_release(session, deleted.policy)


@item_command(app, "list", pb.ListPoliciesRequest)
def show(fresh: FreshOption = False) -> None:
    """List policies."""


@command(app, "show")
async def show_effective(
    session: CommandSession[policy_pb2.GetPolicyResponse],
    scope: Annotated[
        str,
        typer.Argument(metavar="SCOPE", help="A cluster (its name or id), or HOST:PORT; default: fleet."),
    ] = "fleet",
) -> None:
    """Show the effective policy of a scope with the source of each field, the global switch and the circuit breaker."""
    request = policy_pb2.GetPolicyRequest(cluster="" if scope == "fleet" or is_endpoint(scope) else scope)
    if is_endpoint(scope):
        request.instance = parse_endpoint(scope)
    standing = await session.suite.first(RECOVERY.call(lambda stub: stub.GetPolicy, request))
    session.show(lambda: standing_lines(standing, request.cluster), standing)

"""Commands for downtimes, promotion rules, sites, tags, pools, names, keys of servers and settings."""

import enum
import uuid
from functools import partial
from typing import Annotated, TypedDict

import typer
from primacy.consensus.v1 import registry_pb2 as pb

from services.ctl.arguments import OnlyClusterArgument, parse_endpoint
from services.ctl.command import command
from services.ctl.commands.registry.requests import (
    Author,
    ClusterArgument,
    ExpiryOption,
    ForceOption,
    FreshOption,
    InstanceArgument,
    ItemNameArgument,
    OnlyInstanceArgument,
    WhyOption,
    item_command,
    show_list,
    write,
)
from services.ctl.session import CommandSession
from services.ctl.text import wrapped
lazy from services.ctl.views.registry import written_line

server_downtime = typer.Typer(help="Suspend the automatic recovery of a server.", no_args_is_help=True)
cluster_downtime = typer.Typer(help="Suspend the automatic recovery of a whole cluster.", no_args_is_help=True)
rule = typer.Typer(help="Prefer a replica as the new primary, or exclude it.", no_args_is_help=True)
site = typer.Typer(help="Record in which data centre or availability zone a server is.", no_args_is_help=True)
tag = typer.Typer(help="Tag servers. Tags do not affect recoveries.", no_args_is_help=True)
pool = typer.Typer(help="Keep named sets of servers.", no_args_is_help=True)
name = typer.Typer(help="Give a cluster an alias and a domain.", no_args_is_help=True)
server_key = typer.Typer(
    help="List or delete the pinned keys of servers. A server with another key gets no password.",
    no_args_is_help=True,
)
setting = typer.Typer(
    help="Switch all recoveries off or on, or change other fleet-wide settings.", no_args_is_help=True
)


LengthOption = Annotated[str, typer.Option("--for", metavar="DURATION", help="Duration, at most a year and a day.")]


@item_command(server_downtime, "begin", pb.BeginDowntimeRequest)
def begin_server_downtime(
    instance: InstanceArgument, reason: WhyOption, duration: LengthOption = "10m", force: ForceOption = False
) -> None:
    """Start a downtime of a server; it replaces an existing one."""


@item_command(server_downtime, "end", pb.EndDowntimeRequest)
def end_server_downtime(instance: InstanceArgument) -> None:
    """End the downtime of a server early. Exit code 3 if there is none."""


@item_command(server_downtime, "list", pb.ListDowntimesRequest)
def list_server_downtimes(instance: OnlyInstanceArgument = "", fresh: FreshOption = False) -> None:
    """List the downtime of a server, or all downtimes, including future ones."""


@item_command(cluster_downtime, "begin", pb.BeginDowntimeRequest)
def begin_cluster_downtime(
    subject: ClusterArgument, reason: WhyOption, duration: LengthOption = "10m", force: ForceOption = False
) -> None:
    """Start a downtime of a cluster; it replaces an existing one."""


@item_command(cluster_downtime, "end", pb.EndDowntimeRequest)
def end_cluster_downtime(subject: ClusterArgument) -> None:
    """End the downtime of a cluster early. Exit code 3 if there is none."""


@item_command(cluster_downtime, "list", pb.ListDowntimesRequest)
def list_cluster_downtimes(subject: OnlyClusterArgument = "", fresh: FreshOption = False) -> None:
    """List the downtime of a cluster, or all downtimes, including future ones."""


class RuleChoice(enum.StrEnum):
    """Promotion rules."""

    MUST = "must"
    PREFER = "prefer"
    NEUTRAL = "neutral"
    PREFER_NOT = "prefer-not"
    MUST_NOT = "must-not"


@item_command(rule, "set", pb.SetPromotionRuleRequest)
def set_rule(
    instance: InstanceArgument,
    rule: Annotated[RuleChoice, typer.Argument(metavar="RULE", help="must, prefer, neutral, prefer-not or must-not.")],
    expire_after: ExpiryOption = "",
    force: ForceOption = False,
) -> None:
    """Set the promotion rule of an instance."""


@item_command(rule, "delete", pb.DeletePromotionRuleRequest)
def delete_rule(instance: InstanceArgument) -> None:
    """Delete the promotion rule of an instance. Exit code 3 if it has none."""


@item_command(rule, "list", pb.ListPromotionRulesRequest)
def list_rules(instance: OnlyInstanceArgument = "", fresh: FreshOption = False) -> None:
    """List promotion rules."""


@item_command(site, "set", pb.SetSiteRequest)
def set_site(
    instance: InstanceArgument,
    site: Annotated[str, typer.Argument(metavar="SITE", help="Name of the site, such as dc1.")],
    force: ForceOption = False,
) -> None:
    """Set the site of an instance. It overrides discovery.labels_query and discovery.host_pattern."""


@item_command(site, "delete", pb.DeleteSiteRequest)
def delete_site(instance: InstanceArgument) -> None:
    """Delete the site that was set for an instance. Exit code 3 if there is none."""


@item_command(site, "list", pb.ListSitesRequest)
def list_sites(instance: OnlyInstanceArgument = "", fresh: FreshOption = False) -> None:
    """List the sites that were set."""


@command(tag, "set")
async def set_tag(
    by: Author,
    session: CommandSession[pb.Tag],
    instance: InstanceArgument,
    tag: Annotated[str, typer.Argument(metavar="NAME[=VALUE]")],
    force: ForceOption = False,
) -> None:
    """Add a tag to an instance, or change its value."""
    name, _, value = tag.partition("=")
    request = pb.SetTagRequest(instance=parse_endpoint(instance), name=name, value=value, force=force, **by.fields)
    request.update_mask.paths.append("value")
    item = await write(session.suite, lambda stub: stub.SetTag, request)
    session.show(lambda: wrapped([written_line(item)]), item)


@item_command(tag, "delete", pb.DeleteTagRequest)
def delete_tag(instance: InstanceArgument, name: ItemNameArgument) -> None:
    """Remove a tag from an instance. Exit code 3 if it has no such tag."""


class Tags(TypedDict):
    tags: list[pb.Tag]


@command(tag, "list")
async def list_tags(
    session: CommandSession[Tags],
    instance: OnlyInstanceArgument = "",
    tag: Annotated[str, typer.Option("--tag", metavar="NAME[=VALUE]", help="Only this tag.")] = "",
    fresh: FreshOption = False,
) -> None:
    """List tags of one instance or of all."""
    name, valued, value = tag.partition("=")
    request = pb.ListTagsRequest(
        instance=parse_endpoint(instance) if instance else "", name=name, value=value if valued else None
    )
    await show_list(session, lambda stub: stub.ListTags, request, fresh=fresh)


@item_command(pool, "set", pb.SetPoolRequest)
def set_pool(
    name: ItemNameArgument,
    instances: Annotated[list[str], typer.Argument(metavar="HOST:PORT...")],
    expire_after: ExpiryOption = "",
    force: ForceOption = False,
) -> None:
    """Set the instances of a pool, replacing the existing ones."""


@item_command(pool, "delete", pb.DeletePoolRequest)
def delete_pool(name: ItemNameArgument) -> None:
    """Delete a pool. Exit code 3 if there is none."""


@item_command(pool, "list", pb.ListPoolsRequest)
def list_pools(instance: OnlyInstanceArgument = "", fresh: FreshOption = False) -> None:
    """List pools, or only those that contain an instance."""


@item_command(name, "set", pb.SetClusterNameRequest)
def set_name(
    subject: ClusterArgument,
    alias: Annotated[str, typer.Argument(metavar="ALIAS")],
    domain: Annotated[str | None, typer.Option(help="Its domain, empty = none; default: unchanged.")] = None,
    force: ForceOption = False,
) -> None:
    """Set the name of a cluster. Exit code 1 if another cluster has the alias."""


@item_command(name, "delete", pb.DeleteClusterNameRequest)
def delete_name(subject: ClusterArgument) -> None:
    """Delete the name of a cluster. Exit code 3 if it has none."""


@item_command(name, "list", pb.ListClusterNamesRequest)
def list_names(fresh: FreshOption = False) -> None:
    """List the names of clusters."""


@item_command(setting, "set", pb.SetSettingRequest)
def set_setting(
    name: ItemNameArgument, value: Annotated[str, typer.Argument(metavar="VALUE")], reason: WhyOption
) -> None:
    """Set a fleet-wide setting. `recoveries` `off` disables all automatic recoveries until it is `on` again."""


@item_command(setting, "delete", pb.DeleteSettingRequest)
def delete_setting(name: ItemNameArgument) -> None:
    """Delete a setting, which restores its default. Exit code 3 if there is none."""


@item_command(setting, "list", pb.ListSettingsRequest)
def list_settings(fresh: FreshOption = False) -> None:
    """List settings."""


@command(server_key, "delete")
async def delete_server_key(
    by: Author,
    session: CommandSession[pb.ServerKey],
    instances: Annotated[list[str], typer.Argument(metavar="HOST:PORT...")],
) -> None:
    """Accept the new keys of servers: delete their pins, so that the next login pins the current keys."""
    request_id = uuid.UUID(by.fields["request_id"])
    for number, instance in enumerate(dict.fromkeys(map(parse_endpoint, instances))):
        fields = {**by.fields, "request_id": str(uuid.uuid5(request_id, instance) if number else request_id)}
        request = pb.DeleteServerKeyRequest(instance=instance, **fields)
        item = await write(session.suite, lambda stub: stub.DeleteServerKey, request, removes=True)
        session.show(partial(wrapped, [written_line(item, removed=True)]), item)


@item_command(server_key, "list", pb.ListServerKeysRequest)
def list_server_keys(instance: OnlyInstanceArgument = "", fresh: FreshOption = False) -> None:
    """List the pinned keys."""

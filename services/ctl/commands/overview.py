"""`primacy cluster list`, `server list` and `cluster report`: one line for each cluster or server of the fleet."""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated, TypedDict

import typer
from primacy.discovery.v1 import discovery_pb2
from primacy.recovery.v1 import health_pb2, report_pb2, report_pb2_grpc
from primacy.topology.v1 import topology_pb2

from services.ctl.arguments import OnlyClusterArgument, SinceOption, UntilOption, parse_period
from services.ctl.client import DISCOVERY, Api, Suite, get_cluster_names, get_health
from services.ctl.command import OptionGroup, command
from services.ctl.failure import CtlError, Exit
from services.ctl.output import OutputFormat, all_pages
from services.ctl.session import CommandSession
from services.shared.runtime.config.nodes import Service
from services.shared.runtime.config.values import split_list
lazy from services.ctl.views.overview import cluster_table_lines, report_lines, role_of, server_table_lines
lazy from services.shared.mapping import time_to_proto
lazy from services.shared.topology.convert import instance_from_proto
lazy from services.shared.topology.role import Role

_REPORTS = Api(Service.RECOVERY, report_pb2_grpc.ReportServiceStub)
LabelOption = Annotated[
    list[str] | None, typer.Option(metavar="NAME[=VALUE],...", help="Only clusters with these labels; * matches.")
]


@dataclass(frozen=True, slots=True)
class ServerFilter(OptionGroup):
    """A server matches if it has the tag, and one of the values of each other option."""

    sites: Sequence[str]
    roles: Sequence[Role]
    versions: Sequence[str]
    tag: str

    @classmethod
    def of(
        cls,
        site: Annotated[list[str] | None, typer.Option(metavar="SITE,...", help="Only servers in these sites.")] = None,
        role: Annotated[
            list[str] | None, typer.Option(metavar="ROLE,...", help="Only these roles: primary, replica, fenced, ...")
        ] = None,
        version: Annotated[
            list[str] | None, typer.Option(metavar="VERSION,...", help="Only these versions, such as 8.0 or 10.11.6.")
        ] = None,
        tag: Annotated[str, typer.Option(metavar="NAME[=VALUE]", help="Only servers with this tag.")] = "",
    ) -> ServerFilter:
        sites, roles, versions = ([word.lower() for word in split_list(given or [])] for given in (site, role, version))
        by_name = {str(known): known for known in Role}
        if unknown := set(roles) - by_name.keys():
            raise CtlError(f"{min(unknown)!r} is not a role; use {', '.join(by_name)}", Exit.USAGE)
        return cls(sites, [by_name[name] for name in roles], versions, tag)

    def __bool__(self) -> bool:
        return any((self.sites, self.roles, self.versions, self.tag))

    def matches(self, server: topology_pb2.Instance) -> bool:
        """Return whether a server matches, apart from the tag. The version 10.1 does not match 10.11."""
        version = f"{server.version.lower().replace('-', '.')}."
        prefixes = tuple(f"{wanted.replace('-', '.').rstrip('.')}." for wanted in self.versions)
        return (
            (not self.sites or server.data_center.lower() in self.sites)
            and (not self.roles or role_of(instance_from_proto(server)) in self.roles)
            and version.startswith(prefixes or "")
        )

    async def read(self, suite: Suite, cluster: str = "") -> list[topology_pb2.Instance]:
        tagged = discovery_pb2.InstanceFilter(tag=self.tag)
        request = discovery_pb2.ListInstancesRequest(
            cluster=cluster, filter=tagged, view=discovery_pb2.INSTANCE_VIEW_FULL
        )
        response = await suite.all(DISCOVERY, lambda stub: stub.ListInstances, request)
        return list(filter(self.matches, response.instances))


class Clusters(TypedDict):
    clusters: Sequence[health_pb2.ClusterHealth]


@command()
async def list_clusters(session: CommandSession[Clusters], wanted: ServerFilter, label: LabelOption = None) -> None:
    """List all clusters with their health, by name.

    The filters for servers select the clusters that have a matching one: `--role primary --site east` lists those whose
    primary is in the site east.
    """
    health, discovered, servers = await asyncio.gather(
        get_health(session.suite, "", is_basic=session.output is OutputFormat.TEXT, labels=label or ()),
        session.suite.all(DISCOVERY, lambda stub: stub.ListClusters, discovery_pb2.ListClustersRequest()),
        wanted.read(session.suite) if wanted else asyncio.sleep(0, []),
    )
    clusters = sorted(health.clusters, key=lambda cluster: cluster.name)
    if wanted:
        cluster_ids = {server.cluster_id for server in servers}
        clusters = [cluster for cluster in clusters if cluster.cluster_id in cluster_ids]
    session.show(lambda: cluster_table_lines(clusters, discovered.clusters), {"clusters": clusters})


class Servers(TypedDict):
    """`cluster_names` is by the `cluster_id` of the servers."""

    servers: Sequence[topology_pb2.Instance]
    cluster_names: dict[str, str]


@command()
async def list_servers(
    session: CommandSession[Servers], wanted: ServerFilter, cluster: OnlyClusterArgument = "", label: LabelOption = None
) -> None:
    """List all servers, by cluster.

    The columns are those of `primacy topology`. ROLE is the role in the record of the cluster, if there is one.
    """
    servers, all_names = await asyncio.gather(wanted.read(session.suite, cluster), get_cluster_names(session.suite))
    if label:
        selected = await get_health(session.suite, "", is_basic=True, labels=label)
        cluster_ids = {health.cluster_id for health in selected.clusters}
        servers = [server for server in servers if server.cluster_id in cluster_ids]
    names = {server.cluster_id: all_names[server.cluster_id] for server in servers if server.cluster_id in all_names}
    session.show(
        lambda: server_table_lines(map(instance_from_proto, servers), names),
        {"servers": servers, "cluster_names": names},
    )


@command(timeout="30s")
async def report(
    session: CommandSession[report_pb2.GetReportResponse],
    cluster: OnlyClusterArgument = "",
    since: SinceOption = "",
    until: UntilOption = "",
    label: LabelOption = None,
) -> None:
    """Show the failovers, outages and losses of a period, by default of 30 days.

    NO WRITES is the time in which applications could not commit. During ONE COPY, new writes were only on the primary.
    During UNPROTECTED, which includes that time, the durability was not in force or a failed primary would not have
    been replaced. These cover only the observed time: UNOBSERVED is the rest, and `?` = none was observed. LOST is the
    most transactions that its recoveries have lost.
    """
    since_time, until_time = map(time_to_proto, parse_period(since, until))
    period = report_pb2.Period()

    async def get_page(request: report_pb2.GetReportRequest) -> report_pb2.GetReportResponse:
        if not request.page_token:
            page = await session.suite.first(_REPORTS.call(lambda stub: stub.GetReport, request))
            period.CopyFrom(page.period)
            return page
        request.since_time.CopyFrom(period.begin_time)
        request.until_time.CopyFrom(period.end_time)
        page = await session.suite.first(_REPORTS.call(lambda stub: stub.GetReport, request))
        return report_pb2.GetReportResponse(clusters=page.clusters, next_page_token=page.next_page_token)

    first = report_pb2.GetReportRequest(cluster=cluster, since_time=since_time, until_time=until_time, labels=label)
    response = await all_pages(get_page, first)
    session.show(lambda: report_lines(response, first.labels), response)

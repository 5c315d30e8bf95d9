"""What operators and the group say of instances, and what is not followed."""

import asyncio
import re
from copy import replace
from datetime import timedelta
from functools import partial

import pytest
from primacy.consensus.v1 import registry_pb2

from lab.nodes.registry_items import downtime_item, pool_item, registry_of, rule_item, site_item, tag_item, written
from services.discovery.core.clusters.classification import Classification, Classifiers, split_label_queries
from services.discovery.core.model import EndpointIgnored, ProbeDepth, ProbeLimits, StoredTopology
from services.discovery.core.scheduling.frontier import IgnoreFilters
from services.discovery.core.topology.topology import Topology
from services.shared.registry.items import Registry, Scope
from services.shared.runtime.config.patterns import parse_allowed
from services.shared.topology.channel import ChannelSettings
from services.shared.topology.instance import Downtime, Instance, PromotionRule, Tag
from services.shared.topology.reading import ReadingGap
from tests.unit.discovery.fleets import REFUSED, at, instance, key, result
from tests.unit.discovery.watched_fleet import Watched, run_virtually, settings_for

P, R1 = instance("p"), instance("r1", "p")
classified = partial(Classifiers().apply_query_results, key("r1"))


def topology_of(*instances: Instance, classifiers: Classifiers | None = None) -> Topology:
    topology = Topology(ProbeLimits(), None, classifiers)
    for number, one in enumerate(instances):
        topology.apply(result(one, at_s=number))
    return topology


def test_places_and_aliases_are_told_from_names() -> None:
    classifiers = Classifiers({}, re.compile(r"^(?P<cluster_alias>[a-z]+)[0-9]+[.](?P<data_center>[a-z]+)[.]"))
    topology = topology_of(instance("shop1.east.example"), classifiers=classifiers)
    (found,) = topology.instances.values()
    (cluster,) = topology.clusters.values()
    assert (found.data_center, found.region, cluster.alias) == ("east", "", "shop")
    assert classifiers.match_host_pattern(key("other")) == Classification()


def test_what_queries_say_is_shown_and_labels_outlast_a_failed_query() -> None:
    topology = topology_of(P, R1)
    labels = {"data_center": "east", "PROMOTION_RULE": "Prefer_Not", "semi_sync_priority": 2, "other": 1}
    known = classified(Classification(), {"labels": [labels], "lag": [{"x": "31.5"}]})
    topology.set_classification(key("r1"), known, (), at(5))
    topology.apply(result(R1, at_s=5.5))
    assert topology.instances[key("r1")].known_lag == timedelta(seconds=31.5)
    failed = (ReadingGap("labels", 1146, "no such table"),)
    topology.set_classification(key("r1"), classified(known, {}), failed, at(6))
    topology.apply(result(R1, at_s=7))
    found = topology.instances[key("r1")]
    assert (found.data_center, found.promotion_rule, found.semi_sync.priority) == ("east", PromotionRule.PREFER_NOT, 2)
    assert found.channels[0].query_lag is None  # An old value would hide the lag that the server reports.
    assert found.reading.gaps
    assert found.reading.gaps == failed


@pytest.mark.parametrize(
    ("name", "answer", "value"),
    [
        pytest.param("promotion_rule", [{"x": "maybe"}], PromotionRule.NEUTRAL, id="unknown_word"),
        pytest.param("promotion_rule", [], None, id="no_row"),
        pytest.param("lag", [{"x": None}], None, id="unknown_lag_is_not_zero"),
        pytest.param("lag", [{"x": -0.4}], timedelta(), id="clock_that_is_a_little_behind"),
        pytest.param("lag", [{"x": "much"}], None, id="lag_that_is_no_number"),
        pytest.param("semi_sync_priority", [{"x": "first"}], None, id="priority_that_is_no_number"),
        pytest.param("semi_sync_priority", [{"x": "²"}], None, id="priority_that_looks_like_a_number"),
        pytest.param("semi_sync_priority", [{"x": 2**33}], None, id="priority_that_fits_into_no_message"),
    ],
)
def test_answer_of_an_unexpected_kind_is_unknown(name: str, answer: list[dict[str, object]], value: object) -> None:
    answers = {name: answer} if name == "lag" else {"labels": [{name: row["x"]} for row in answer]}
    assert getattr(classified(Classification(), answers), name) == value


def test_label_that_the_query_no_longer_returns_is_taken_from_the_name() -> None:
    classifiers = Classifiers({}, re.compile("(?P<region>[a-z]+)"))
    known = Classification(region="west", promotion_rule=PromotionRule.MUST_NOT)
    assert classifiers.apply_query_results(key("east1"), known, {"labels": [{"region": None}]}) == Classification(
        region="east"
    )


def test_labels_fail_one_by_one() -> None:
    classifiers = Classifiers(split_label_queries("SELECT 'a' AS region; SELECT 'b' AS data_center"))
    known = classifiers.apply_query_results(key("p"), Classification(region="eu"), {"labels 2": [{"data_center": "b"}]})
    assert known == Classification(data_center="b", region="eu")


def test_what_was_classified_survives_a_restart() -> None:
    before = replace(P, data_center="east", promotion_rule=PromotionRule.PREFER, cluster_id="c")
    classifiers = Classifiers({"labels": "SELECT 1"})
    topology = Topology(ProbeLimits(), StoredTopology((before,)), classifiers)
    topology.apply(result(P, at_s=1))
    found = topology.instances[key("p")]
    assert (found.data_center, found.promotion_rule) == ("east", PromotionRule.PREFER)


def test_what_the_group_agreed_on_is_shown_while_it_holds() -> None:
    topology = topology_of(P, R1)
    (cluster_id,) = topology.clusters
    registry = registry_of(
        downtime_item(Scope(cluster_id), at(10), at(20), written("ann", "disk")),
        rule_item(key("r1"), PromotionRule.MUST_NOT),
        tag_item(key("r1"), "size", "big"),
        pool_item("readers", (key("r1"),)),
        registry_pb2.ClusterName(cluster_id=cluster_id, alias="shop", domain="shop.example"),
    )
    topology.apply_registry(registry, at(5))
    replica = topology.instances[key("r1")]
    assert (replica.promotion_rule, replica.tags, replica.pools) == (
        PromotionRule.MUST_NOT,
        (Tag("size", "big"),),
        ("readers",),
    )
    cluster = topology.clusters[cluster_id]
    assert (cluster.alias, cluster.alias_from_registry, cluster.domain) == ("shop", True, "shop.example")
    assert replica.downtime is None
    topology.advance_time(at(11))
    assert topology.instances[key("r1")].downtime == Downtime("ann", "disk", at(20))
    topology.advance_time(at(21))
    assert topology.instances[key("r1")].downtime is None
    elsewhere = replace(registry, tags={**registry.tags, (key("r2"), "size"): registry_pb2.Tag(name="size")})
    assert not topology.apply_registry(elsewhere, at(21)), "nothing is derived again for a server that is not known"
    topology.apply_registry(Registry(), at(22))
    assert topology.instances[key("r1")].tags == ()
    assert topology.clusters[cluster_id].alias == "p:3306"


@pytest.mark.parametrize(
    ("host", "follows"),
    [
        pytest.param("10.1.2.3", True, id="in-the-network"),
        pytest.param("10.2.2.3", False, id="in-another-network"),
        pytest.param("r1.db.example", True, id="named-so"),
        pytest.param("r1.db.example.evil", False, id="named-almost-so"),
        pytest.param("fd00::1", False, id="of-another-family"),
    ],
)
def test_endpoint_that_a_server_names_is_followed_where_the_list_allows_it(host: str, *, follows: bool) -> None:
    filters = IgnoreFilters(allowed=(parse_allowed("10.1.0.0/16"), parse_allowed("*.db.example")))
    named = key(host)
    for other in (replace(instance("p"), reported_replicas=(named,)), instance("r", host)):
        assert IgnoreFilters().why_report_ignored(named, other) == ""
        reason = filters.why_report_ignored(named, other)
        assert bool(reason) is not follows
        assert follows or f"primacy discover {named}" in reason
    assert not filters.why_ignored(named), "a person may always name it"


def test_site_from_the_registry_overrides_the_pattern_until_it_is_deleted() -> None:
    topology = topology_of(P, R1, classifiers=Classifiers({}, re.compile("^(?P<data_center>p)$")))
    delta = topology.apply_registry(registry_of(site_item(P.key, "dc1"), site_item(R1.key, "dc2")), at(5))
    assert [delta.changed[server.key].data_center for server in (P, R1)] == ["dc1", "dc2"]
    delta = topology.apply_registry(registry_of(), at(6))
    assert [delta.changed[server.key].data_center for server in (P, R1)] == ["p", ""]


def test_stored_site_applies_after_a_restart_only_until_the_registry_is_known() -> None:
    stored = [replace(server, data_center="dc1", cluster_id="c") for server in (P, R1)]
    topology = Topology(ProbeLimits(), StoredTopology(tuple(stored)))
    topology.refresh_derived_fields(R1.key, at(1))
    assert topology.instances[R1.key].data_center == "dc1"
    topology.apply_registry(registry_of(site_item(P.key, "dc1")), at(2))
    assert [topology.instances[server.key].data_center for server in (P, R1)] == ["dc1", ""]
    topology.apply_registry(registry_of(), at(3))
    assert topology.instances[P.key].data_center == ""


def test_filters_end_the_way_up_and_down() -> None:
    async def work() -> None:
        filters = IgnoreFilters(instances=("^never", "^upstream:3306$"), replicas=("^tool",))
        middle = replace(instance("m", "upstream"), reported_replicas=(key("tool1"), key("never"), key("r")))
        async with Watched(middle, filters=filters) as watched:
            for name in ("upstream", "tool1", "never", "r"):
                watched.prober.answers[key(name)] = instance(name, "m")
            await asyncio.sleep(20)
            assert {one.host for one in watched.topology.instances} == {"m", "r"}
            assert {one.host for one in watched.poller.status().refused} == {"upstream", "tool1", "never"}
            assert "ignore_instances" in watched.poller.status().refused[key("upstream")]
            with pytest.raises(EndpointIgnored):
                watched.poller.request_endpoint(key("never"))
            watched.poller.request_endpoint(key("tool1"))  # The way down ends there, but one may ask for it.
            await watched.poller.probe(key("tool1"), ProbeDepth.FULL)
            assert key("tool1") in watched.topology.instances

    run_virtually(work())


def test_tool_that_reads_binary_logs_is_no_server() -> None:
    async def work() -> None:
        filters = IgnoreFilters(accounts=("^cdc_",))
        async with Watched(replace(instance("p"), reported_replicas=(key("x"),)), filters=filters) as watched:
            tool = instance("x", "p")
            channel = replace(tool.channels[0], settings=ChannelSettings(user="cdc_reader"))
            watched.prober.answers[key("x")] = replace(tool, channels=(channel,))
            await asyncio.sleep(10)
            assert key("x") not in watched.topology.instances
            assert "cdc_reader" in watched.poller.status().refused[key("x")]

    run_virtually(work())


def test_server_that_never_comes_back_is_forgotten_after_its_age() -> None:
    async def work() -> None:
        fleet = (instance("p"), instance("r1", "p"))
        settings = settings_for(*fleet, forget_after=timedelta(seconds=60))
        async with Watched(*fleet, settings=settings) as watched:
            watched.prober.answers[key("r1")] = REFUSED
            await asyncio.sleep(50)
            assert key("r1") in watched.topology.instances
            await asyncio.sleep(30)
            assert set(watched.topology.instances) == {key("p")}

    run_virtually(work())

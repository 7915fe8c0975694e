"""What the filters of an API gateway's routes change in Envoy's resources, and what serves if Envoy rejects them."""

import pytest

from rostra.agent.proxies.xds import fallbacks
from rostra.agent.proxies.xds.rejected_parts import Repair
from rostra.agent.proxies.xds.shapes import LISTENERS, ROUTES
from tests.support.mesh.static_envoy import compiled_for
from tests.support.mesh_entries import all_http, by_key, entry, intentions

OFFICE = {"ClientNetworks": {"Allow": ["10.0.0.0/8"]}}
SMALL = {"MaxRequestBytes": 1000}
TABLE = ROUTES, "api-gateway~8080"


def gateway(filters=None, tcp_filters=None, *more, **fields):
    """Compile a gateway whose rule `/admin` leads to `admin` and has `filters`, and whose other rule leads to `api`."""
    listeners = [{"Name": "a", "Port": 8080, "Protocol": "http"}, {"Name": "b", "Port": 8081, "Protocol": "tcp"}]
    admin = {"Matches": {"Path": {"Match": "prefix", "Value": "/admin"}}, "Services": {"Name": "admin"}}
    rules = [admin | {"Filters": filters, **fields}, {"Services": {"Name": "api"}}]
    entries = by_key(
        all_http(),
        intentions("api", web="allow"),
        entry("service-defaults", "db", Protocol="tcp"),
        entry("api-gateway", "edge", Listeners=listeners),
        entry("http-route", "shop", Parents={"Name": "edge"}, Rules=rules),
        entry("tcp-route", "db", Parents={"Name": "edge"}, Services={"Name": "db"}, Filters=tcp_filters),
        *more,
    )
    compiled = compiled_for("api-gateway", entries)
    assert not compiled.problems
    return compiled


def listener(compiled, port):
    return next(body for key, body in compiled.resources.items() if key[0] == LISTENERS and key[1].endswith(f":{port}"))


def routes_for(table, prefix):
    found = [one for one in table["virtual_hosts"][0]["routes"] if one["match"].get("prefix") == prefix]
    return [one for one in found if one.get("name") != "lower_case_method"]


def test_filters_change_no_filter_chain_that_serves_clients():
    before = gateway()
    after = gateway(OFFICE | SMALL | {"CORS": {"AllowOrigins": "*"}}, OFFICE, ResponseFilters={"Compress": True})
    assert listener(after, 8080) == listener(before, 8080)
    tcp = listener(after, 8081)
    assert tcp | {"filter_chains": tcp["filter_chains"][:1]} == listener(before, 8081)


def test_list_leaves_the_rules_of_other_services_alone_unless_they_lead_to_its_service():
    assert routes_for(gateway(OFFICE).resources[TABLE], "/") == routes_for(gateway().resources[TABLE], "/")
    redirect = entry("service-resolver", "api", Redirect={"Service": "admin"})
    table = gateway(OFFICE, None, redirect).resources[TABLE]
    assert all("10.0.0.0" in str(one) for one in routes_for(table, "/"))


@pytest.mark.parametrize(("filters", "rejected"), [(OFFICE, "remote_ip"), (SMALL, "body_size_limit")])
def test_rejected_restriction_closes_only_its_rule(filters, rejected):
    previous = gateway().resources[TABLE]
    wanted = gateway(filters)

    def judge(part):
        return f"unknown {rejected}" if rejected in str(part) else ""

    repair = Repair(ROUTES, wanted.resources[TABLE], previous, judge, wanted.origins[TABLE])
    assert {one["direct_response"]["status"] for one in routes_for(repair.body, "/admin")} == {503}
    assert routes_for(repair.body, "/") == routes_for(previous, "/")
    assert {(one.name, one.refuses) for one in repair.rejected} == {("http-route/shop Rules[0]", True)}
    assert ("needs Envoy 1.40" in repair.rejected[0].reason) == (filters == SMALL)


def test_rejected_expression_of_a_restricted_rule_closes_no_other_rule_of_its_service():
    matches = {"Path": {"Match": "regex", "Value": "/admin/(poison|users)"}}
    wanted = gateway(OFFICE, Matches=matches, Services={"Name": "api"})

    def judge(part):
        return "invalid" if "poison" in str(part) else ""

    repair = Repair(ROUTES, wanted.resources[TABLE], {}, judge, wanted.origins[TABLE])
    assert not judge(repair.body)
    assert {one["direct_response"]["status"] for one in routes_for(repair.body, "/admin/")} == {503}
    assert {"route" in one for one in routes_for(repair.body, "/")} == {True}
    assert {one.name for one in repair.rejected} == {"http-route/shop Rules[0]"}


@pytest.mark.parametrize("before", [None, {"ClientNetworks": {"Deny": "10.0.0.1"}}])
def test_no_fallback_of_a_tcp_listener_serves_the_clients_that_a_new_list_refuses(before):
    previous = listener(gateway(None, before), 8081)
    wanted = listener(gateway(None, OFFICE), 8081)
    assert fallbacks.digest(previous) != fallbacks.digest(wanted)
    refusing = {"filter_chain_match": wanted["filter_chains"][1]["filter_chain_match"]}
    for fallback in fallbacks.closing(LISTENERS, wanted, previous):
        assert refusing in fallback["filter_chains"] or fallback["filter_chains"] == [{}]

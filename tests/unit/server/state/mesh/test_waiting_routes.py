"""A route that is written before its service's protocol waits, and no gateway gets its services meanwhile."""

import pytest

from rostra.mesh.entries import title
from rostra.server.state.federation.link import LinkRow
from rostra.server.state.membership.cluster import RaiseLevel
from rostra.server.state.mesh.config_entry import ChangeEntries, ConfigEntries, ProxyEntries
from rostra.server.state.mesh.gateway import GatewayServices
from rostra.wire.errors import BadRequest
from tests.support.mesh_entries import all_http, entry

LISTENERS = [{"Name": "h", "Protocol": "http", "Port": 80}, {"Name": "t", "Protocol": "tcp", "Port": 81}]
GATEWAY = entry("api-gateway", "edge", Listeners=LISTENERS)
WAITING = {"Accepted": "InvalidDiscoveryChain", "Bound": "FailedToBind"}


def http(service):
    return entry("service-defaults", service, Protocol="http")


def route(*services):
    return entry("http-route", "r", Parents={"Name": "edge"}, Rules=[{"Services": {"Name": one}} for one in services])


def failures(log, kind="http-route", name="r"):
    conditions = log.ask(ConfigEntries(kind))[kind, name].entry["Status"]["Conditions"]
    return {one["Type"]: one["Reason"] for one in conditions if one["Status"] != "True"}


@pytest.mark.parametrize(
    "protocol", [http("web"), all_http(), entry("service-splitter", "web", Splits={"Weight": 100, "Service": "api"})]
)
def test_route_waits_for_its_protocol_and_is_then_protected(log, protocol):
    of_gateway = (ProxyEntries("edge"), GatewayServices("edge"))
    log.do(ChangeEntries((GATEWAY, route())))
    assert failures(log) == {"Accepted": "NoUpstreamServicesTargeted"}
    for written in (route("Web"), route("api", "Web"), http("api")):
        log.do(ChangeEntries((written,)))
        assert failures(log) == WAITING
        assert ("http-route", "r") not in log.ask(GatewayServices("edge"))
        assert "Rules" not in log.ask(ProxyEntries("edge"))["http-route", "r"].entry

    indexes = {query: log.index_of(query) for query in (*of_gateway, ConfigEntries("http-route", "r"))}
    log.do(ChangeEntries((protocol,)))
    assert failures(log) == {}
    assert all(("http-route", "r") in log.ask(query) and log.index_of(query) > old for query, old in indexes.items())

    log.do(ChangeEntries((entry("service-defaults", "db", Protocol="tcp"),)))
    for breaking in (ChangeEntries(deletes=(title(protocol),)), ChangeEntries((route("web", "db"),))):
        with pytest.raises(BadRequest, match='has protocol "tcp"'):
            log.do(breaking)


def test_waiting_tcp_route_leaves_the_listener_to_another(log):
    routes = (entry("tcp-route", name, Parents={"Name": "edge"}, Services={"Name": name}) for name in "abc")
    log.do(ChangeEntries((GATEWAY, http("a"), *routes)))
    assert [failures(log, "tcp-route", name) for name in "abc"] == [WAITING, {}, {"Bound": "RouteConflict"}]
    assert "Parents" not in log.ask(ProxyEntries("edge"))["tcp-route", "a"].entry


def test_route_is_refused_on_replay_below_level_8(early_log):
    early_log.do(RaiseLevel(7))
    with pytest.raises(BadRequest, match='has protocol "tcp"'):
        early_log.do(ChangeEntries((route("web"),)))
    early_log.do(RaiseLevel(8))
    early_log.store.tables.links.put("dc2", LinkRow("dc2", level=7, primary="dc1"))
    with pytest.raises(BadRequest, match='has protocol "tcp"'):
        early_log.do(ChangeEntries((route("web"),)))

"""Schemas, and what the answer to a write warns of."""

import json
from types import SimpleNamespace

import jsonschema
import pytest

from rostra.server.state.discovery.catalog import Register
from rostra.server.state.federation.link import EXPORTS, GRANTS, LinkRow
from rostra.server.state.mesh.config_entry import ChangeEntries
from tests.support.mesh_entries import all_http, entry

SUBSETS = {name: {"Filter": f"Service.Meta.version == {name}"} for name in ("v1", "v2", "v3")}
HALVES = [{"Weight": 50, "ServiceSubset": name} for name in ("v1", "v2")]
TO_V2 = {"Service": "api", "ServiceSubset": "v2"}


async def test_schema_accepts_valid_entries_and_rejects_invalid_ones(api):
    validator = jsonschema.Draft202012Validator((await api.get("/v1/config/schema/service-splitter")).json)
    splitter = {"Kind": "service-splitter", "Name": "api"}
    assert [validator.is_valid(splitter | {"Splits": [{"Weight": one}]}) for one in (100, 101)] == [True, False]


@pytest.mark.parametrize(
    ("kind", "name", "fields"),
    [
        ("service-splitter", "api", {"Splits": HALVES}),
        ("service-router", "web", {"Routes": [{"Destination": TO_V2}, {}, {"Destination": TO_V2}]}),
        ("service-router", "web", {"Routes": {"Destination": {"Mirror": TO_V2}}}),
    ],
)
async def test_a_leg_to_a_subset_without_instances_is_warned_of_once(api, monkeypatch, kind, name, fields):
    monkeypatch.setattr("rostra.agent.api.entries.warnings._WARNINGS_S", 60)  # a busy machine must not cut them off
    proxy = {"name": "p", "kind": "connect-proxy", "port": 1, "proxy": {"destination_service_name": "api"}}
    api.servers.apply(Register("n", "10.0.0.1", service=proxy | {"meta": {"version": "v1"}}))
    api.servers.apply(ChangeEntries((all_http(), entry("service-resolver", "api", Subsets=SUBSETS))))
    reply = await api.put("/v1/config", {"Kind": kind, "Name": name, **fields})
    assert reply.json is True
    assert [text for text in json.loads(reply.headers["X-Rostra-Warnings"] or "[]") if "selects" in text] == [
        f"{kind}/{name}: the subset v2 of api: it selects none of the 1 instances that are in the mesh now"
    ]


async def test_redirect_or_failover_to_an_empty_local_subset_is_warned_of(api, monkeypatch):
    monkeypatch.setattr("rostra.agent.api.entries.warnings._WARNINGS_S", 60)
    api.servers.apply(ChangeEntries((entry("service-resolver", "api", Subsets=SUBSETS),)))
    for fields, count in (
        ({"Redirect": TO_V2}, 1),
        ({"Failover": {"*": TO_V2}}, 1),
        ({"Failover": {"*": {"Targets": [TO_V2 | {"Datacenter": "dc1"}]}}}, 1),
        ({"Redirect": TO_V2 | {"Datacenter": "dc2"}}, 0),
    ):
        reply = await api.put("/v1/config", {"Kind": "service-resolver", "Name": "web", **fields})
        assert (reply.headers["X-Rostra-Warnings"] or "").count("the subset v2 of api") == count, fields


@pytest.mark.parametrize(("grants", "is_warned"), [(GRANTS, True), ((EXPORTS,), False)])
async def test_allow_list_without_effect_is_warned_of_for_a_datacenter_but_not_a_peer(
    api, monkeypatch, grants, is_warned
):
    monkeypatch.setattr("rostra.agent.api.entries.warnings._WARNINGS_S", 60)
    api.servers.apply(ChangeEntries((all_http(),)))
    object.__setattr__(api.agent, "proxies", SimpleNamespace(has_envoy=True))
    api.servers.store.tables.links.put("east", LinkRow("east", "active", "id", grants))
    source = {"Name": "web", "Peer": "east", "Permissions": [{"Action": "allow", "HTTP": {"PathExact": "/a"}}]}
    reply = await api.put("/v1/config", {"Kind": "service-intentions", "Name": "api", "Sources": [source]})
    assert reply.json is True
    assert ("matches no permission is allowed" in (reply.headers["X-Rostra-Warnings"] or "")) is is_warned

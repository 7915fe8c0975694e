"""Schemas, and what the answer to a write warns of."""

from __future__ import annotations

import json

import jsonschema
import pytest

from rostra.server.state.catalog import Register
from rostra.server.state.config_entry import ChangeEntries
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
    monkeypatch.setattr("rostra.agent.api.config_entry._WARNINGS_S", 60)  # a busy machine must not cut them off
    proxy = {"name": "p", "kind": "connect-proxy", "port": 1, "proxy": {"destination_service_name": "api"}}
    api.servers.apply(Register("n", "10.0.0.1", service=proxy | {"meta": {"version": "v1"}}))
    api.servers.apply(ChangeEntries((all_http(), entry("service-resolver", "api", Subsets=SUBSETS))))
    reply = await api.put("/v1/config", {"Kind": kind, "Name": name, **fields})
    assert reply.json is True
    assert [text for text in json.loads(reply.headers["X-Rostra-Warnings"] or "[]") if "selects" in text] == [
        f"{kind}/{name}: the subset v2 of api: it selects none of the 1 instances that are in the mesh now"
    ]

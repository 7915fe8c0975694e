"""The denies that `recover compare` names before they end."""

import json
from functools import partial
from types import SimpleNamespace

import pytest

from rostra.agent.views.inbound_rules import inbound_rules
from rostra.cli.commands.cluster.recover_compare import _rows, compare
from rostra.cli.errors import Failed
from rostra.server.state.membership.cluster import BindNode
from rostra.server.state.mesh.intention import SetIntention
from tests.support.store_servers import StoreServers

NO_ADMIN = [{"Action": "deny", "HTTP": {"PathPrefix": "/admin"}}, {"Action": "allow", "HTTP": {"PathPrefix": "/"}}]


def tables_with(intentions):
    servers = StoreServers()
    servers.apply(BindNode("c2", "key", "client", "10.0.0.2", ""))
    for words in intentions:
        servers.apply(SetIntention(**dict(zip(("source", "destination", "action"), words.split()))))
    return servers.store.tables


@pytest.fixture
def losses(tmp_path):
    def compared(in_snapshot, rules, **fields):
        report = {"Node": "c1", "Datacenter": "dc1", "DefaultAllow": False, "Services": []}
        file = tmp_path / "c1.json"
        file.write_text(json.dumps(report | {"Destinations": {"db": rules}} | fields))
        saved = SimpleNamespace(tables=tables_with(in_snapshot), origin=SimpleNamespace(datacenter="dc1"))
        return compare(saved, [str(file)])

    return compared


def rules_of(intentions):
    return inbound_rules(partial(_rows, tables_with(intentions)), "db")


@pytest.mark.parametrize(
    ("in_snapshot", "at_client", "expected"),
    [
        (["web db allow"], ["web db deny"], ["web => db"]),
        (["web db allow", "web other allow"], [], ["web => db"]),
        (["* * allow"], ["* * allow", "web * deny"], ["web => db"]),
        (["web db allow"], ["web db allow", "job db allow", "cron db deny"], []),
    ],
)
def test_calls_that_would_be_allowed_again_are_listed(losses, in_snapshot, at_client, expected):
    assert [one["Text"] for one in losses(in_snapshot, rules_of(at_client))["Denies"]] == expected


def test_an_l7_deny_is_listed(losses):
    rules = rules_of(["web db deny"])
    rules["Intentions"][0]["Permissions"] = NO_ADMIN
    assert "web => db: /admin…" in [one["Text"] for one in losses(["web db allow"], rules)["Denies"]]


def test_whatever_was_not_compared_is_named(losses):
    for fields in ({}, {"Error": "unreachable"}, {"Datacenter": "dc2"}):
        assert sorted(one["Nodes"] for one in losses([], None, **fields)["Unknown"]) == [["c1"], ["c2"]]
    with pytest.raises(Failed, match="is not a client's report"):
        losses([], {"Intentions": 1})

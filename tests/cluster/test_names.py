"""A name that one interface accepts works in the next."""

import shlex

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rostra.acl import templates
from rostra.acl.policy_authorizer import PolicyAuthorizer
from rostra.acl.rules import read_rules
from rostra.dns.name import Kind, parse_name
from rostra.runtime.parsing.hcl import parse_entries
from rostra.server.state.federation.link import SetLink
from rostra.wire.bounds import is_node_name
from rostra.wire.feature_level import LEVEL
from rostra.wire.values.dns_names import node_name_warnings, service_name_warnings
from tests.support.acl_cluster import MANAGEMENT_TOKEN, acl_cluster, manage
from tests.support.waiting import eventually

NAMES = st.text("aZ0._-", min_size=1, max_size=6) | st.text("a.", min_size=60, max_size=64)
FULL_NAME = {"NodeIdentities": [{"NodeName": "db1.example.test", "Datacenter": "dc1"}]}


def found_by_dns(name, keyword):
    labels = (*name.lower().split("."), keyword, "consul")
    lookup = parse_name(labels, 1, (("consul",),), "dc1")
    return all(0 < len(label) < 64 for label in labels) and (lookup.kind, lookup.name) == (Kind(keyword), name.lower())


@given(NAMES.filter(is_node_name), st.sampled_from(["node", "builtin/node", "builtin/nomad-client"]))
def test_every_node_name_is_a_valid_identity_for_that_node_alone(name, template):
    can = PolicyAuthorizer(templates.grants_of(template, name))

    assert templates.problem(template, name) == ""
    assert can.node_write(name)
    assert not can.node_write(f"{name}.other")


@given(NAMES | st.sampled_from(["a;id", 'a"b', "it's", "größe"]))
def test_advised_token_can_register_the_service(name):
    words = shlex.split(templates.service_token_commands(name))
    flags = dict(word.split("=", 1) for word in words if word.startswith("-"))
    if "-rules" in flags:
        grants = read_rules(parse_entries(flags["-rules"]).entries).grants
    else:
        assert templates.problem("service", flags["-service-identity"]) == ""
        grants = templates.grants_of("service", flags["-service-identity"])

    assert PolicyAuthorizer(grants).service_write(name)
    assert PolicyAuthorizer(grants).service_write(f"{name}-sidecar-proxy")


@given(NAMES)
def test_name_has_a_warning_exactly_if_dns_cannot_find_it(name):
    assert bool(node_name_warnings(name)) != found_by_dns(name, "node")
    assert bool(service_name_warnings(name)) != found_by_dns(name, "service")


@pytest.mark.parametrize(
    ("hold", "obstacle"), [(11, "this cluster is at 11"), (0, "and the secondary datacenter dc2 is at 11")]
)
async def test_identity_with_dots_waits_for_the_cluster_and_its_secondaries(tmp_path, hold, obstacle):
    async with acl_cluster(tmp_path, max_feature_level=hold) as (server, (api,)):
        await eventually(lambda: server.node.level.in_force == (hold or LEVEL))
        await server.node.own_write(SetLink("dc2", {"cluster_id": "other", "primary": "dc1", "level": 11}))

        for kind, body in {"token": FULL_NAME, "role": FULL_NAME | {"Name": "r"}}.items():
            reply = await api.call("PUT", f"/v1/acl/{kind}", body, {"X-Consul-Token": MANAGEMENT_TOKEN})
            assert f'the node "db1.example.test" needs level 12, {obstacle}' in reply.text

        assert await manage(api, "PUT", "acl/token", {"NodeIdentities": [{"NodeName": "db1", "Datacenter": "dc1"}]})

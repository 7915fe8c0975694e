"""A new field of a configuration entry is refused while this cluster, or a secondary datacenter, could not store it."""

import pytest

from rostra.server.state.federation.link import SetLink
from rostra.wire.feature_level import LEVEL
from tests.support.acl_cluster import MANAGEMENT_TOKEN, acl_cluster, manage
from tests.support.waiting import eventually

NEWER = {
    "RouteDefaults": {"Kind": "service-defaults", "Name": "web", "route_defaults": {"num_retries": 0}},
    "MaxRequestBytes": {"Kind": "http-route", "Name": "r", "Rules": [{"Filters": {"max_request_bytes": 1024}}]},
}
PLAIN = {"Kind": "service-defaults", "Name": "web", "Protocol": "http"}


@pytest.mark.parametrize(
    ("hold", "obstacle"), [(11, "this cluster is at 11"), (0, "and the secondary datacenter dc2 is at 11")]
)
async def test_new_field_waits_for_the_cluster_and_its_secondaries(tmp_path, hold, obstacle):
    async with acl_cluster(tmp_path, max_feature_level=hold) as (server, (api,)):
        await eventually(lambda: server.node.level.in_force == (hold or LEVEL))
        await server.node.own_write(SetLink("dc2", {"cluster_id": "other", "primary": "dc1", "level": 11}))

        for field, entry in NEWER.items():
            reply = await api.call("PUT", "/v1/config", entry, {"X-Consul-Token": MANAGEMENT_TOKEN})
            assert f"{entry['Kind']}/{entry['Name']}: {field} needs level 12, {obstacle}" in reply.text

        assert await manage(api, "PUT", "config", PLAIN)


async def test_new_field_waits_for_no_site_that_does_not_replicate_it(tmp_path):
    async with acl_cluster(tmp_path) as (server, (api,)):
        await eventually(lambda: server.node.level.in_force == LEVEL)
        for name, fields in {
            "peer": {"level": 11, "primary": "dc1", "grants": ()},
            "independent": {"level": 11},
            "upgraded": {"level": 12, "primary": "dc1"},
        }.items():
            await server.node.own_write(SetLink(name, {"cluster_id": name, **fields}))

        for entry in NEWER.values():
            assert await manage(api, "PUT", "config", entry)

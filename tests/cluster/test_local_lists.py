"""When an agent asks its server about a token, for the routes that it serves itself."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from rostra.agent.cluster.access import authorizers
from rostra.agent.registration.local import LocalAgent
from tests.support.acl_cluster import acl_cluster, manage

LISTS = ("services", "checks")


@pytest.fixture
async def host(tmp_path, monkeypatch):
    """An agent with one service. Its authorizers' clock moves only if a test sets `now`."""
    async with acl_cluster(tmp_path, agents=2) as (_, (api, other)):
        host = SimpleNamespace(api=api, other=other, now=0.0)
        monkeypatch.setattr(authorizers, "time", SimpleNamespace(CLOCK_BOOTTIME=0, clock_gettime=lambda _: host.now))
        monkeypatch.setattr(authorizers, "FRESH_S", 30.0)
        local = LocalAgent(node="s1")
        await local.start()
        await local.register_service({"Name": "web", "Check": {"TTL": "1h"}})
        object.__setattr__(api.agent, "local", local)  # the agent is frozen
        object.__setattr__(api.agent, "authorize_recent", api.agent.authorize.recent)
        yield host
        await local.stop()


async def statuses(host, secret, paths=LISTS):
    return {
        (await host.api.call("GET", f"/v1/agent/{path}", None, {"X-Consul-Token": secret})).status for path in paths
    }


async def used_and_deleted(host):
    token = await manage(host.other, "PUT", "acl/token", {"ServiceIdentities": [{"ServiceName": "web"}]})
    for _ in range(2):  # the second use is from the cache
        assert await statuses(host, token["SecretID"], ["service/web", *LISTS]) == {200}
    await manage(host.other, "DELETE", f"acl/token/{token['AccessorID']}")
    await manage(host.other, "PUT", "kv/later", "x")
    return token["SecretID"]


async def test_only_the_lists_of_1_22_lag_behind_a_revocation_and_for_half_a_second(host):
    assert await statuses(host, await used_and_deleted(host)) == {403}

    host.api.agent.current_config.config = replace(host.api.agent.config, consul_api="1.22")
    secret = await used_and_deleted(host)
    host.now = 0.49
    assert await statuses(host, secret) == {200}
    host.now = 0.5
    assert await statuses(host, secret) == {403}

    secret = await used_and_deleted(host)
    assert await statuses(host, secret, ["service/web"]) == {403}
    assert await statuses(host, secret) == {403}, "the agent knows of the revocation"

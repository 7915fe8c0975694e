"""The warning for permissions that leave other requests to a default policy of allow."""

import json
from types import SimpleNamespace

from tests.support.mesh_entries import all_http, intentions, permission


async def test_writing_permissions_that_only_allow_warns_under_default_allow(serve, monkeypatch):
    monkeypatch.setattr("rostra.agent.api.entries.warnings._WARNINGS_S", 60)  # a busy machine must not cut them off
    api = await serve(proxies=SimpleNamespace(has_envoy=True))

    async def warnings(entry):
        reply = await api.call("PUT", "/v1/config", json.dumps(entry).encode())
        assert reply.status == 200
        return [text for text in json.loads(reply.headers["X-Rostra-Warnings"] or "[]") if "default policy" in text]

    health = permission("allow", PathExact="/health")
    assert [await warnings(one) for one in (all_http(), intentions("*", any="allow"))] == [[], []]
    assert await warnings(intentions("api", web=[health])) == [
        "service-intentions/api: Sources[0].Permissions: the default policy is allow, so a request that matches no "
        "permission is allowed: "
        'end the list with { Action = "deny", HTTP = { PathPrefix = "/" } }'
    ]
    assert await warnings(intentions("api", web=[health, permission("deny", PathPrefix="/")])) == []
    await warnings(intentions("*", any="deny"))
    assert await warnings(intentions("api", web=[health])) == []

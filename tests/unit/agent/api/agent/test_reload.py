"""`/v1/agent/reload` and `/v1/agent/token/`. What a reload does stands in tests/unit/agent/test_reload.py."""

from types import SimpleNamespace
from typing import Any

import pytest

from rostra.acl.authorizer import EVERYTHING
from rostra.agent.cluster.access.authorizers import Known
from rostra.agent.config import Config
from rostra.wire.errors import BadRequest, Denied
from rostra.wire.reasons import Reason


@pytest.fixture
async def guarded(serve):
    return await serve(config=Config(acl_enabled=True))


async def test_a_reload_names_what_needs_a_restart_and_what_was_wrong(serve):
    answers: list[Any] = [Config(needs_restart=("ports.http",)), BadRequest("b.hcl:1:1: foo: unknown key")]

    async def reload() -> Config:
        answer = answers.pop(0)
        if isinstance(answer, Exception):
            raise answer
        return answer

    api = await serve(reload=reload, local=SimpleNamespace(storage_error=""))
    done = await api.put("/v1/agent/reload")
    assert done.status == 200
    assert done.headers["X-Rostra-Warning"] == "ports.http (needs a restart) was ignored"
    refused = await api.put("/v1/agent/reload")
    assert refused.status == 500
    assert refused.text == "b.hcl:1:1: foo: unknown key"


async def test_without_acls_there_are_no_tokens_to_set(api):
    reply = await api.put("/v1/agent/token/default", {"Token": "x"})
    assert reply.status == 401
    assert reply.text == "ACL support disabled"


async def test_token_is_set_under_each_of_consuls_names(guarded):
    tokens = guarded.agent.tokens
    for name in ("default", "acl_token"):
        assert (await guarded.put(f"/v1/agent/token/{name}", {"token": f"of-{name}"})).status == 200
        assert tokens.default == f"of-{name}"
    assert (await guarded.put("/v1/agent/token/agent", {"Token": "x"})).status == 200
    assert tokens.agent == "x"
    for name in ("agent_master", "agent_recovery", "replication", "acl_replication_token"):
        assert (await guarded.put(f"/v1/agent/token/{name}", {"Token": "x"})).status == 200
    for name, body, status, text in (
        ("nope", {"Token": "x"}, 404, 'Token "nope" is unknown'),
        ("default", b"", 400, "Request decode failed: EOF"),
        ("default", {"Foo": 1}, 400, 'Request decode failed: json: unknown field "Foo"'),
        ("default", {"Token": 5}, 400, "Request decode failed: Token must be a string"),
    ):
        reply = await guarded.put(f"/v1/agent/token/{name}", body)
        assert reply.status == status
        assert reply.text == text
    assert tokens.default == "of-acl_token"


async def test_request_without_a_token_uses_the_agents(serve):
    seen: list[str] = []

    async def authorize(caller: Any) -> Any:
        seen.append(caller.token)
        return Known(EVERYTHING, "somebody")

    guarded = await serve(config=Config(acl_enabled=True), authorize=authorize)
    await guarded.agent.tokens.give("default", "the-default")
    await guarded.get("/v1/agent/members")
    await guarded.get("/v1/agent/members", **{"X-Consul-Token": "mine"})
    assert seen[-2:] == ["the-default", "mine"]


async def test_a_refusal_says_that_the_agents_own_token_was_refused(serve):
    async def authorize(caller: Any) -> Any:
        raise Denied("ACL not found", Reason.UNKNOWN_TOKEN)

    guarded = await serve(config=Config(acl_enabled=True), authorize=authorize)
    await guarded.agent.tokens.give("default", "of-the-agent")
    reply = await guarded.get("/v1/agent/members")
    assert reply.status == 403
    assert reply.text == "ACL not found (the request has no token, so this agent's acl.tokens.default decided)"
    assert (await guarded.get("/v1/agent/members", **{"X-Consul-Token": "mine"})).text == "ACL not found"

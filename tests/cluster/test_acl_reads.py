"""Reads below /v1/acl/: consistency headers, blocking, and the parameters and fields of current Consul."""

import asyncio
import json
import time

import jwt
import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from rostra.agent.api.acl.routes import ROUTES
from rostra.agent.cluster.caching.cache import Results
from rostra.agent.config import Config
from rostra.agent.context import CurrentConfig
from rostra.agent.http.blocking.driver import run_handler
from rostra.agent.http.routing import Request
from rostra.wire.feature_level import LEVEL
from tests.fuzz.tokens import with_tokens
from tests.support.acl_cluster import MANAGEMENT_TOKEN, AclCluster, acl_cluster, manage
from tests.support.partial_agent import partial_agent
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

ROOT = {"X-Consul-Token": MANAGEMENT_TOKEN}


@pytest.fixture
async def api(tmp_path):
    async with acl_cluster(tmp_path) as (server, (api,)):
        await eventually(lambda: server.node.level.in_force == LEVEL)
        yield api


async def after(api, path, change, headers=ROOT):
    """The response to a blocking query on `path`, which must wait for `change`."""
    first = await api.get(f"/v1/acl/{path}", **headers)
    assert first.headers["X-Consul-KnownLeader"] == "true", path
    assert first.headers["X-Consul-LastContact"] == "0", path
    waiting = asyncio.ensure_future(api.get(f"/v1/acl/{path}?index={first.index}&wait=15s", **headers))
    assert not (await asyncio.wait([waiting], timeout=0.05))[0], path
    await manage(api, "PUT", *change)
    second = await waiting
    assert second.index > first.index, path
    return second


@pytest.mark.smoke
async def test_reads_block_until_acls_change(api):
    assert "p" in (await after(api, "policies", ("acl/policy", {"Name": "p"}))).text
    assert (await after(api, "role/name/r", ("acl/role", {"Name": "r"}))).json["Name"] == "r"
    assert "new" in (await after(api, "tokens", ("acl/token", {"Description": "new"}))).text
    assert (await after(api, "roles", ("acl/role", {"Name": "s"}))).status == 200
    token = await manage(api, "PUT", "acl/token", {})
    own = {"X-Consul-Token": token["SecretID"]}
    change = (f"acl/token/{token['AccessorID']}", {"Description": "new"})
    assert (await after(api, "token/self", change, own)).json["Description"] == "new"
    refused = await api.get("/v1/acl/policies?index=999999", **own)
    assert refused.status == 403
    assert refused.headers["X-Consul-Index"] is None


async def test_no_token_gets_a_response_that_was_rendered_for_other_permissions():
    asyncio.get_running_loop().set_debug(False)  # it would take most of the time
    counts = await with_tokens(seed=1, requests=6000)
    assert min(counts["200"], counts["403"], counts["fast path"]) > 0


@pytest.mark.smoke
async def test_tokens_by_service_identity_and_expanded(api):
    await manage(api, "PUT", "acl/policy", {"Name": "p", "Rules": 'operator = "read"'})
    await manage(api, "PUT", "acl/role", {"Name": "r", "Policies": [{"Name": "p"}]})
    body = {"Name": "n", "Partition": "", "Roles": [{"Name": "r"}], "ServiceIdentities": [{"ServiceName": "web"}]}
    accessor = (await manage(api, "PUT", "acl/token", body))["AccessorID"]
    assert [(t["AccessorID"], t["Name"]) for t in await manage(api, "GET", "acl/tokens?servicename=web")] == [
        (accessor, "n")
    ]
    assert await manage(api, "GET", "acl/tokens?servicename=db") == []
    shown = await manage(api, "GET", f"acl/token/{accessor}?expanded=true")
    of_role, of_identity = shown["ExpandedPolicies"]
    assert of_role["Rules"] == 'operator = "read"'
    assert shown["ExpandedRoles"][0]["Name"] == "r"
    assert shown["AgentACLDefaultPolicy"] == "deny"
    assert shown["ResolvedByAgent"] == "s1"
    assert json.loads(of_identity["Rules"])["service"]["web"] == {"policy": "write"}
    preview = "acl/templated-policy/preview/builtin/service"
    assert await manage(api, "POST", preview, {"Name": "web"}) == of_identity
    assert (await api.call("POST", f"/v1/{preview}", {})).status == 400
    assert (await manage(api, "PUT", f"acl/token/{accessor}/clone", {}))["Name"] == "n"
    assert "256" in (await api.call("PUT", "/v1/acl/token", {"Name": "n" * 257}, ROOT)).text


async def test_login_names_its_token_and_its_role(api):
    key = ec.generate_private_key(ec.SECP256R1())
    public = key.public_key().public_bytes(serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo)
    config = {"JWTValidationPubKeys": [public.decode()], "JWTSupportedAlgs": ["ES256"], "ClaimMappings": {"sub": "u"}}
    method = {"Name": "m", "Type": "jwt", "Config": config}
    refused = await api.call("PUT", "/v1/acl/auth-method", {**method, "TokenNameFormat": "${value.x}"}, ROOT)
    assert refused.status == 500
    assert "TokenNameFormat" in refused.text
    text = "${auth_method_type}-${auth_method_name}-${value.u}"
    assert (await manage(api, "PUT", "acl/auth-method", {**method, "TokenNameFormat": text}))["TokenNameFormat"] == text
    await manage(api, "PUT", "acl/role", {"Name": "r"})
    await manage(api, "PUT", "acl/binding-rule", {"AuthMethod": "m", "BindType": "role", "BindName": "r"})
    bearer = jwt.encode({"sub": "ann", "exp": time.time() + 60}, key, "ES256")
    as_saved = f"\ufeff{bearer}\r\n"  # a file's byte order mark and line end are not part of the token
    token = (await api.call("POST", "/v1/acl/login", {"AuthMethod": "m", "BearerToken": as_saved})).json
    assert token["Name"] == "jwt-m-ann"
    assert token["Roles"][0]["Name"] == "r"


async def test_bootstrap_also_gives_its_secret_as_id(tmp_path):
    async with AclCluster(tmp_path, size=1, acl_management="") as cluster:
        server = await cluster.leading()
        await eventually(lambda: server.node.tables.acl.get(""))
        link = cluster.session(server)
        agent = partial_agent(link, Results(link), current_config=CurrentConfig(Config(acl_enabled=True)))
        (route,) = (route for route in ROUTES if route.path == "/v1/acl/bootstrap")
        made = json.loads((await run_handler(Request("PUT", route.path, {}), route, agent)).body)
        await agent.results.close()
    assert made["ID"] == made["SecretID"]

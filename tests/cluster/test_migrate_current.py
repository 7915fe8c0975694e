"""`rostra migrate cluster` into a real server, from fixed responses of the stand-in for current Consul."""

import asyncio
import json

import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from rostra.cli.api import ApiError, Client
from rostra.cli.commands.setup import migrate
from rostra.cli.main import main
from rostra.cli.migration.cluster.migrate_survey import survey
from rostra.cli.migration.cluster.resources import unsupported
from rostra.mesh.entries import KINDS
from tests.support.acl_cluster import MANAGEMENT_TOKEN, acl_cluster, manage
from tests.support.api.tokens import call
from tests.support.current_consul import current_consul
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

ID = "11111111-2222-3333-4444-555555555555"
ADDED = {"Hash": 123, "CreateIndex": 5, "ModifyIndex": 6}
TEMPLATES = [
    {"TemplateName": "builtin/service", "TemplateID": ID, "TemplateVariables": {"name": "web"}},
    {"TemplateName": "builtin/nomad-client"},
    {"TemplateName": "builtin/dns", "Datacenters": ["dc1"]},
]
JWT = {"Providers": [{"Name": "idp"}]}
PERMISSIONS = [{"Action": "allow", "HTTP": {"PathPrefix": "/v1"}}]
PROVIDER = {"Kind": "jwt-provider", "Name": "idp", "JSONWebKeySet": {"Remote": {"URI": "http://127.0.0.1:1/keys"}}}
STATUS = {"Conditions": [{"Type": "Accepted", "Status": "True"}]}
ENTRIES = [
    {"Kind": "service-defaults", "Name": "api", "Protocol": "http", "TransparentProxy": {}, "MeshGateway": {}},
    {"Kind": "mesh", "TransparentProxy": {"MeshDestinationsOnly": True}},
    {
        "Kind": "api-gateway",
        "Name": "edge",
        "Listeners": [{"Name": "l", "Port": 80, "Protocol": "http"}],
        "Status": STATUS,
    },
    {
        "Kind": "http-route",
        "Name": "r",
        "Parents": [{"Kind": "api-gateway", "Name": "edge"}],
        "Rules": [{"Services": [{"Name": "api"}]}],
        "Status": STATUS,
    },
    {"Kind": "file-system-certificate", "Name": "c", "Certificate": "/c.pem", "PrivateKey": "/k.pem"},
    {"Kind": "sameness-group", "Name": "g"},
    PROVIDER,
    {
        "Kind": "service-intentions",
        "Name": "api",
        "JWT": JWT,
        "Sources": [
            {"Name": "web", "Permissions": PERMISSIONS, "Precedence": 9, "Type": "consul"},
            {"Name": "admin", "Peer": "other", "Action": "allow", "Precedence": 9, "Type": "consul"},
        ],
    },
]
RULE = {"ID": ID, "AuthMethod": "ci", "BindType": "templated-policy", "BindName": "builtin/service", "Description": ""}
RULE |= {"BindVars": {"name": "${value.name}"}, "Selector": ""}


def list_entries(consul, entries):
    for kind in (*KINDS, "sameness-group", "control-plane-request-limit"):
        consul.on("GET", f"/v1/config/{kind}", [one | ADDED for one in entries if one["Kind"] == kind])


@pytest.fixture
def consul(monkeypatch):
    key = ec.generate_private_key(ec.SECP256R1()).public_key()
    pem = key.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode()
    config = {"JWTValidationPubKeys": [pem], "ClaimMappings": {"sub": "name"}}
    token = {"AccessorID": ID, "Name": "deploy", "TemplatedPolicies": TEMPLATES}
    answers = {
        "acl/token/self": {"Policies": [{"Name": "global-management"}]},
        "acl/roles": [{"ID": ID, "Name": "r", "TemplatedPolicies": TEMPLATES}],
        "acl/tokens": [token],
        f"acl/token/{ID}": {**token, "SecretID": ID.replace("1", "a")},
        "acl/auth-methods": [{"Name": "ci", "Type": "jwt"}, {"Name": "k8s", "Type": "kubernetes"}],
        "acl/auth-method/ci": {"Name": "ci", "Type": "jwt", "MaxTokenTTL": "1h0m0s", "Config": config, **ADDED},
        "acl/binding-rules": [RULE, {**RULE, "AuthMethod": "k8s"}],
        "config/service-intentions/api": ENTRIES[-1],
        "connect/intentions": [
            {"SourceName": "web", "DestinationName": "api", "Permissions": PERMISSIONS},
            {"SourceName": "admin", "SourcePeer": "other", "DestinationName": "api", "Action": "allow"},
        ],
        "catalog/services": {},
        "catalog/datacenters": ["dc1"],
        "connect/ca/configuration": {"Provider": "consul"},
        **dict.fromkeys(("acl/policies", "catalog/nodes", "health/state/any", "query", "session/list"), ()),
    }
    monkeypatch.setattr(migrate, "check_sides", lambda *_: None)  # the in-process agent has no /v1/agent/version
    with current_consul() as agent:
        for path, answer in answers.items():
            agent.on("GET", f"/v1/{path}", answer)
        list_entries(agent, ENTRIES)
        yield agent


@pytest.fixture
def copy(consul, tmp_path, capsys):
    async def run(api, *flags):
        words = [f"-http-addr={api.host}:{api.port}", f"-token={MANAGEMENT_TOKEN}", f"-from={consul.address}", *flags]
        capsys.readouterr()
        await asyncio.to_thread(main, ["migrate", "cluster", *words, f"-record={tmp_path / 'record'}", "-format=json"])
        out, err = capsys.readouterr()
        assert out, err
        return json.loads(out)

    return run


def having(told, what):
    return {name: one[what] for name, one in told["Resources"].items() if one[what]}


@pytest.mark.smoke
async def test_current_objects_arrive_and_follow_changes(tmp_path, consul, copy):
    async with acl_cluster(tmp_path) as (server, (api,)):
        await eventually(lambda: server.node.level.in_force >= 7)
        told = await copy(api)
        assert having(told, "Differ") == {}
        assert having(told, "Written") == {
            **dict.fromkeys(("roles", "auth methods", "binding rules", "tokens", "JWT requirements"), 1),
            "configuration entries": 6,
        }
        for text in ("sameness-group/g", "admin => api", "k8s (kubernetes)"):
            assert any(line.endswith(text) for line in told["LeftBehind"]), text
        token = await manage(api, "GET", f"acl/token/{ID}")
        assert token["Name"] == "deploy"
        assert len(token["TemplatedPolicies"]) == 3
        assert (await call(api, ID.replace("1", "a"), "GET", "kv/readable")).status == 404
        assert (await manage(api, "GET", "acl/binding-rules"))[0]["BindVars"] == {"Name": "${value.name}"}
        entry = await manage(api, "GET", "config/service-intentions/api")
        assert entry["JWT"] == JWT
        assert [one["Name"] for one in entry["Sources"]] == ["web"]
        assert having(await copy(api), "Written") == {}

        consul.on("GET", "/v1/acl/binding-rules", [{**RULE, "Selector": "value.name==web"}])
        unprotected = {key: one for key, one in ENTRIES[-1].items() if key != "JWT"}
        list_entries(consul, [*ENTRIES[:-2], unprotected])
        assert having(await copy(api), "Differ") == {}
        assert [one["Selector"] for one in await manage(api, "GET", "acl/binding-rules")] == ["value.name==web"]
        assert "JWT" not in await manage(api, "GET", "config/service-intentions/api")
        assert await manage(api, "GET", "config/jwt-provider") == []


async def test_meta_of_an_intentions_entry_is_copied_and_removed(tmp_path, consul, copy):
    async with acl_cluster(tmp_path) as (server, (api,)):
        await eventually(lambda: server.node.level.in_force >= 7)
        for meta in ({"team": "a", "note": ""}, {"team": "b"}, None):
            list_entries(consul, [*ENTRIES[:-1], ENTRIES[-1] | {"Meta": meta}])
            assert having(await copy(api), "Differ") == {}
            entry = await manage(api, "GET", "config/service-intentions/api")
            assert entry.get("Meta") == meta
            assert entry["JWT"] == JWT


async def test_an_intention_is_not_copied_without_its_jwt_requirement(tmp_path, consul, copy):
    consul.on("GET", "/v1/config/jwt-provider", [{**PROVIDER, "Unknown": 1}])
    async with acl_cluster(tmp_path) as (_, (api,)):
        differ = having(await copy(api), "Differ")
        assert "requires a JWT in Consul but not here" in differ["intentions"]["web => api"]
        assert await manage(api, "GET", "connect/intentions") == []


async def test_prune_spares_kinds_that_this_consul_does_not_have(tmp_path, consul, copy):
    consul.on("GET", "/v1/config/mesh", b"invalid config entry kind: mesh", 500)
    async with acl_cluster(tmp_path) as (_, (api,)):
        await manage(api, "PUT", "config", ENTRIES[1])
        await copy(api, "-prune")
        assert len(await manage(api, "GET", "config/mesh")) == 1


async def test_prune_deletes_nothing_that_the_consul_token_may_not_see(tmp_path, consul, copy):
    consul.on("GET", "/v1/acl/token/self", {"Policies": [{"Name": "reader"}]})
    async with acl_cluster(tmp_path) as (_, (api,)):
        await manage(api, "PUT", "kv/secret", b"1")
        assert "cannot read it" in having(await copy(api, "-prune"), "Differ")["keys"]["secret"]
        assert len(await manage(api, "GET", "kv/secret")) == 1


async def test_refused_entry_is_a_difference_and_withholds_intentions(tmp_path, consul, copy):
    protected = ENTRIES[0] | {"EnvoyExtensions": [{"Name": "builtin/wasm", "Required": True}]}
    list_entries(consul, [protected, ENTRIES[1] | {"ValidateClusters": True}, *ENTRIES[-2:]])
    async with acl_cluster(tmp_path) as (_, (api,)):
        told = await copy(api)
        differ = having(told, "Differ")
        assert "EnvoyExtensions[0] is refused" in differ["configuration entries"]["service-defaults/api"]
        assert "service-defaults/api protects" in differ["JWT requirements"]["api"]
        assert "mesh/mesh: ValidateClusters: it has no effect" in str(told["LeftBehind"])
        list_entries(consul, [protected])
        assert "service-defaults/api protects" in having(await copy(api), "Differ")["intentions"]["web => api"]
        assert await manage(api, "GET", "connect/intentions") == []


@pytest.mark.parametrize("status", [403, 404, 429, 500, 503])
@pytest.mark.parametrize("route", ["config/sameness-group", "connect/intentions", "acl/auth-methods", "acl/tokens"])
def test_error_is_not_taken_for_an_empty_list(consul, route, status):
    consul.on("GET", f"/v1/{route}", b"try again later", status)
    with pytest.raises(ApiError):
        list(unsupported(Client(f"http://{consul.address}")))


def test_rehearsal_names_what_cannot_be_carried_over(consul):
    source = Client(f"http://{consul.address}")
    assert [len(lines) for lines in survey(source)] == [3, 0]
    list_entries(consul, [ENTRIES[0] | {"EnvoyExtensions": [{"Name": "builtin/wasm", "Required": True}]}])
    consul.on("GET", "/v1/acl/roles", [{"Name": "r", "TemplatedPolicies": [{"TemplateName": "builtin/later"}]}])
    consul.on("GET", "/v1/acl/tokens", [{"AccessorID": ID, "SecretID": "short"}])
    consul.on("GET", "/v1/acl/policies", [{"ID": ID, "Name": "p"}])
    consul.on("GET", f"/v1/acl/policy/{ID}", {"ID": ID, "Rules": 'acl = "later"'})
    consul.on("GET", "/v1/acl/auth-method/ci", {"Type": "jwt", "Config": {"Later": 1}})
    consul.on("GET", "/v1/kv/", ["good", "bad\ufffd"])
    consul.on("GET", "/v1/peerings", [{"Name": "partner"}])
    consul.on("GET", "/v1/connect/ca/configuration", {"Provider": "aws-pca"})
    refused, notes = map(str, survey(source))
    for text in (
        "service-defaults/api",
        "builtin/later",
        f"token {ID}",
        "policy p",
        "auth method ci",
        "key bad",
        "k8s",
    ):
        assert text in refused
    assert "partner" in notes
    assert "aws-pca" in notes

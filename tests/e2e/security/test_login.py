"""`rostra login` with an externally signed JWT, and with an OpenID provider that fails.

The other `rostra acl` commands and `rostra session` run against the same agent with ACLs.
"""

import json
import os
import re
import stat
import time
import urllib.parse
from pathlib import Path

import jwt
import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ed25519

from tests.support.acl.default_deny import CLOSED, MANAGEMENT
from tests.support.identity_provider import CLIENT_ID, CLIENT_SECRET, running_provider
from tests.support.processes import ROSTRA, Agent, Done, Processes, eventually, run

pytestmark = [pytest.mark.slow, pytest.mark.e2e]


@pytest.fixture(scope="module")
def agent(module_processes: Processes) -> Agent:
    agent = module_processes.agent("dev", "-dev", "-log-level=debug", CLOSED)
    eventually("the first token is known", lambda: rostra(agent, "acl", "token", "list").status == 0, 20)
    return agent


def rostra(agent: Agent, *words: str, token: str = MANAGEMENT) -> Done:
    env = {**os.environ, "CONSUL_HTTP_ADDR": f"{agent.host}:{agent.ports.http}", "CONSUL_HTTP_TOKEN": token}
    return run([*ROSTRA, *words], env=env)


def done(agent: Agent, *words: str) -> str:
    found = rostra(agent, *words)
    assert found.status == 0, found.err
    return found.out


def test_external_jwt_is_exchanged_for_an_acl_token(agent: Agent, tmp_path: Path) -> None:
    key = ed25519.Ed25519PrivateKey.generate()
    form = serialization.PublicFormat.SubjectPublicKeyInfo
    public = key.public_key().public_bytes(serialization.Encoding.PEM, form).decode()
    config = {
        "JWTValidationPubKeys": [public],
        "JWTSupportedAlgs": ["EdDSA"],
        "ClaimMappings": {"job": "job"},
        "ListClaimMappings": {"realm.roles": "roles"},
    }
    done(
        agent,
        "acl",
        "auth-method",
        "create",
        "-name=ci",
        "-type=jwt",
        "-max-token-ttl=5m",
        f"-config={json.dumps(config)}",
    )
    rule = ("-bind-type=service", "-bind-name=${value.job}", '-selector=value.job!="root"')
    done(agent, "acl", "binding-rule", "create", "-method=ci", *rule)
    bearer = tmp_path / "bearer"
    sink = tmp_path / "token"
    login = ("login", "-method=ci", f"-bearer-token-file={bearer}", f"-token-sink-file={sink}", "-meta=build=7")
    bearer.write_text(jwt.encode({"job": "root", "realm": {"roles": []}, "exp": time.time() + 60}, key, "EdDSA"))
    refused = rostra(agent, *login, token="")
    assert refused.status == 1
    assert "no binding rule of ci matches" in refused.err
    assert "(absent claims: realm.roles; map a nested claim as /realm/roles)" in refused.err
    assert "-token" not in refused.err
    eventually("the claims' names are logged", lambda: "claims=exp,job,realm" in agent.process.log)
    bearer.write_text(jwt.encode({"job": "web", "sub": "7", "exp": time.time() + 60}, key, "EdDSA"))
    assert rostra(agent, *login, token="").status == 0
    assert stat.S_IMODE(sink.stat().st_mode) == 0o600
    token = sink.read_text()
    assert agent.api.get(f"/v1/internal/page/access?token={token}").json()["Subject"] == "ci:7"
    shown = rostra(agent, "acl", "token", "read", "-self", token=token).out
    assert 'token created via login: {"build":"7"}' in shown
    assert "web (Datacenters: all)" in shown
    assert rostra(agent, "logout", token=token).status == 0
    assert "ACL not found" in rostra(agent, "acl", "token", "read", "-self", token=token).err
    assert "only a token created by a login" in rostra(agent, "logout").err
    assert rostra(agent, *login, token=token).status == 0  # the old token, which has ended, does not count


def manage(agent, method, path, body):
    return agent.api.request(method, f"/v1/acl/{path}?token={MANAGEMENT}", body, timeout_s=30)


def create_oidc_method(agent, name, url, *, is_verbose=False):
    config = {
        "OIDCDiscoveryURL": url,
        "OIDCClientID": CLIENT_ID,
        "OIDCClientSecret": CLIENT_SECRET,
        "JWTSupportedAlgs": ["ES256"],
        "VerboseOIDCLogging": is_verbose,
        "AllowedRedirectURIs": ["http://localhost/back"],
        "ClaimMappings": {"sub": "who", "stage": "stage"},
        "ListClaimMappings": {"groups": "teams"},
    }
    manage(agent, "PUT", "auth-method", {"Name": name, "Type": "oidc", "Config": config})


def oidc_login(agent, method):
    asked = {"AuthMethod": method, "ClientNonce": "n"}
    url = manage(agent, "POST", "oidc/auth-url", {**asked, "RedirectURI": "http://localhost/back"}).json()["AuthURL"]
    query = dict(urllib.parse.parse_qsl(url))
    return manage(agent, "POST", "oidc/callback", {**asked, "State": query["state"], "Code": query["nonce"]})


def test_login_survives_a_failing_provider_and_grants_nothing_for_claims_that_it_withheld(agent: Agent) -> None:
    def log_in():
        return sorted(one["ServiceName"] for one in oidc_login(agent, "strict").json()["ServiceIdentities"])

    def warnings():
        return re.findall("incomplete claims.*method=strict.*", agent.process.log)

    with running_provider() as provider:
        create_oidc_method(agent, "strict", provider.url, is_verbose=True)
        rules = {
            "ops": '"ops" in list.teams',
            "guest": '"ops" not in list.teams',
            "ann": '"ops" in list.teams or value.who == "ann"',
            "db${value.stage}": "",
        }
        for name, selector in rules.items():
            rule = {"AuthMethod": "strict", "BindType": "service", "BindName": name, "Selector": selector}
            manage(agent, "PUT", "binding-rule", rule)
        provider.token_delay_s = 3
        assert log_in() == ["ann", "db", "ops"]
        provider.token_delay_s = 0
        provider.userinfo = {"sub": "ann", "stage": "-test"}
        assert log_in() == ["ann", "db-test", "guest"]
        assert not warnings()
        provider.responses = {"/userinfo": (401, b"")}
        assert log_in() == log_in() == ["ann"]
        provider.responses = {}
        provider.userinfo = {"sub": "ann", "_claim_names": {"groups": "elsewhere"}}
        assert log_in() == ["ann", "db"]

    eventually("each login is logged", lambda: len(warnings()) == 3)
    assert all(part in warnings()[0] for part in ("method=strict", "subject=ann", "missing=stage,groups", "status 401"))
    assert "_claim_names" in warnings()[2]
    assert set(re.findall(r"claims of a login.* method=(\w+)", agent.process.log)) == {"strict"}


def test_ineffective_rules_are_reported_before_and_on_write(agent: Agent, tmp_path: Path) -> None:
    file = tmp_path / "rules.hcl"
    file.write_text('key "a" { policy = "read" }\nkey "a" { policy = "deny" }\nservise "web" { policy = "read" }\n')
    linted = rostra(agent, "acl", "policy", "lint", str(file))
    written = rostra(agent, "acl", "policy", "create", "-name=odd", f"-rules=@{file}")
    assert linted.status == 1
    assert written.status == 0
    assert f"{file}:3:1: " in linted.out
    for said in (linted.out, written.err):
        assert 'key "a" has two rules: deny decides, and read does nothing' in said
        assert "did you mean service?" in said
    assert (
        rostra(agent, "acl", "policy", "create", "-name=empty").err == "Warning: it has no rules, and grants nothing\n"
    )


def test_permissions_are_granted_by_a_role_and_explained(agent: Agent) -> None:
    def acl(line: str, *more: str) -> str:
        return done(agent, "acl", *line.split(), *more)

    acl("policy create -name=writers", '-rules=key_prefix "a=" { policy = "write" } key "a=b" { policy = "deny" }')
    acl("role create -name=team -policy-name=writers")
    role = acl("role update -name=team -templated-policy=builtin/service -var=name:shop")
    assert " - writers" in role
    assert "builtin/service shop" in role
    accessor = json.loads(acl("token create -role-name=team -format=json"))["AccessorID"]

    assert re.search(r"\* +key_prefix .*writers", acl(f"explain -id={accessor} key:write:a=c"))
    refused = rostra(agent, "acl", "explain", f"-id={accessor}", "key:write:a=b")
    assert refused.status == 1
    assert refused.out.splitlines()[0] == f"{accessor} may not key:write a=b"
    who = acl("who-can service:write shop")
    assert re.search(rf"token +{accessor}", who)
    assert re.search(r"role +\S+ +team", who)

    assert "builtin/dns" in acl("templated-policy list")
    assert "${name}-sidecar-proxy" in acl("templated-policy read -name=builtin/service")
    assert "shop-sidecar-proxy" in acl("templated-policy preview -name=builtin/service -var=name:shop")

    assert rostra(agent, "acl", "policy", "delete", "-name=writers").err == "Warning: role team had it\n"
    assert "shop" not in acl("role update -name=team -no-merge -node-identity=n:dc1")
    assert rostra(agent, "acl", "role", "delete", "-name=team").err == f"Warning: token {accessor} had it\n"
    assert "team" not in acl("role list")


def test_dns_reports_its_token_and_when_it_is_refused(agent: Agent) -> None:
    assert "give TYPE and TOKEN" in rostra(agent, "acl", "set-agent-token", "dns").err
    made = json.loads(done(agent, "acl", "token", "create", "-templated-policy=builtin/dns", "-format=json"))
    done(agent, "acl", "set-agent-token", "dns", made["SecretID"])
    names = ("dev.node.consul", "consul.service.consul")
    eventually("DNS knows the node and its service", lambda: all(map(agent.dig, names)))
    eventually("it says so", lambda: "acl.tokens.dns" in "".join(agent.dig("_explain.dev.node.consul", "TXT")))
    done(agent, "acl", "token", "delete", f"-id={made['AccessorID']}")
    eventually("the log says so", lambda: re.search(r"DNS .*acl\.tokens\.dns decided", agent.process.log))
    eventually("DNS knows them no more", lambda: not any(map(agent.dig, names)))
    assert made["SecretID"] not in agent.process.log


def test_cli_creates_shows_renews_and_destroys_a_session(agent: Agent) -> None:
    made = ("session", "create", "-name=backup", "-ttl=1h", "-lock-delay=2s", "-behavior=delete")
    session = eventually("the node is registered and passing", lambda: done(agent, *made)).strip()
    done(agent, "kv", "put", "-acquire", f"-session={session}", "held")
    for verb in ("list", "node dev", f"renew {session}"):
        row = done(agent, "session", *verb.split()).splitlines()[1]
        assert row.split() == [session, "backup", "dev", "1h", "2s", "delete", "serfHealth"]
    assert [one["ID"] for one in json.loads(done(agent, "session", "info", "-format=json", session))] == [session]
    done(agent, "session", "destroy", session)
    for words, why in (
        (("session", "info", session), "does not exist"),
        (("session", "destroy", "backup"), "give the full ID"),
        (("session", "create", "-check=none"), "none"),
        (("kv", "get", "held"), "No key exists"),
    ):
        refused = rostra(agent, *words)
        assert refused.status == 1, refused.err
        assert why in refused.err, refused.err


@pytest.mark.parametrize(
    ("name", "rules", "selector", "status"),
    [
        ("denies", 'key "a" { policy = "deny" }', '"ops" in list.teams', 403),
        ("narrows", 'key_prefix "a" { policy = "read" }', '"staff" not in list.teams', 403),
        ("named${value.stage}", 'key "a" { policy = "deny" }', "", 403),
        ("adds", 'node_prefix "" { policy = "read" }', '"ops" in list.teams', 200),
        ("of-another", 'key "a" { policy = "deny" }', '"ops" in list.teams and value.who == "bob"', 200),
    ],
)
def test_login_fails_if_a_withheld_claim_decides_a_restriction(
    agent: Agent, name: str, rules: str, selector: str, status: int
) -> None:
    method = name.partition("$")[0]
    with running_provider() as provider:
        create_oidc_method(agent, method, provider.url)
        manage(agent, "PUT", "policy", {"Name": method, "Rules": rules})
        binding = {"AuthMethod": method, "BindType": "policy"}
        manage(agent, "PUT", "binding-rule", binding | {"BindName": "global-management"})
        rule = manage(agent, "PUT", "binding-rule", binding | {"BindName": name, "Selector": selector}).json()
        assert oidc_login(agent, method).status == 200
        provider.responses = {"/userinfo": (401, b"")}
        reply = oidc_login(agent, method)
        assert reply.status == status
        assert (rule["ID"] in reply.body.decode() and "userinfo failed" in reply.body.decode()) == (status == 403)

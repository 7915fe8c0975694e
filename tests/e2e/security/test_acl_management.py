"""Managing ACLs through the API and the CLI: updates, chosen secrets, lockouts, and logins with absent claims."""

import json
import uuid
from datetime import UTC, datetime, timedelta

import pytest

from rostra.cli.main import main
from tests.support.acl.default_deny import MANAGEMENT
from tests.support.acl.management import AclApi, api, consul
from tests.support.processes import eventually
from tests.support.real_consul import needs_consul

__all__ = ["api", "consul"]  # fixtures

pytestmark = [pytest.mark.slow, pytest.mark.e2e]

LOCKOUT = "would leave no token with acl:write"


@pytest.fixture
def acl(api, capsys):
    """Run `rostra acl …` in this process. Return its JSON output, or its error message if it fails."""

    def run(line):
        flags = [f"-http-addr={api.host}:{api.port}", f"-token={MANAGEMENT}", "-format=json"]
        status = main(["acl", *line.split(), *flags])
        out, err = capsys.readouterr()
        return err if status else json.loads(out)

    return run


def links(row):
    return {
        *(f"policy {one['Name']}" for one in row.get("Policies", ())),
        *(f"role {one['Name']}" for one in row.get("Roles", ())),
        *(":".join([one["ServiceName"], *one.get("Datacenters", ())]) for one in row.get("ServiceIdentities", ())),
        *(f"node {one['NodeName']}" for one in row.get("NodeIdentities", ())),
        *(
            f"{one['TemplateName']} {one.get('TemplateVariables', {}).get('Name', '')}".strip()
            for one in row.get("TemplatedPolicies", ())
        ),
    }


# -- update commands ---------------------------------------------------------------------------------------------------

LINKS = "-policy-name=one -service-identity=web -node-identity=n1:dc1 -templated-policy=builtin/dns"
BEFORE = {"policy one", "web", "node n1", "builtin/dns"}


@pytest.mark.parametrize(
    ("flags", "removed", "added"),
    [
        ("-description=x", set(), set()),
        ("-policy-name=two", {"policy one"}, {"policy two"}),
        ("-role-name=two", {"role one"}, {"role two"}),
        ("-service-identity=db", {"web"}, {"db"}),
        ("-node-identity=n2:dc1", {"node n1"}, {"node n2"}),
        ("-templated-policy=builtin/node -var=name:a", {"builtin/dns"}, {"builtin/node a"}),
        ("-replace-templated-policy=builtin/node -var=name:a", {"builtin/dns"}, {"builtin/node a"}),
        ("-policy-name=two -merge-policies -role-name=two", {"role one"}, {"policy two", "role two"}),
        ("-role-name=two -merge-roles", set(), {"role two"}),
        ("-service-identity=web:dc2 -merge-service-identities", {"web"}, {"web:dc2"}),
        ("-node-identity=n2:dc1 -merge-node-identities", set(), {"node n2"}),
        ("-append-policy-name=two -append-role-name=two", set(), {"policy two", "role two"}),
        ("-append-service-identity=db -append-node-identity=n2:dc1", set(), {"db", "node n2"}),
        ("-append-templated-policy=builtin/node -var=name:a", set(), {"builtin/node a"}),
        ("-no-merge -policy-name=two", BEFORE | {"role one"}, {"policy two"}),
    ],
)
def test_token_update_replaces_the_lists_that_flags_name_unless_asked_to_add(acl, flags, removed, added):
    accessor = acl(f"token create -role-name=one {LINKS}")["AccessorID"]
    assert links(acl(f"token update -accessor-id={accessor} {flags}")) == (BEFORE | {"role one"}) - removed | added


@pytest.mark.parametrize(
    "flags", ["-policy-name=one -append-policy-name=two", "-no-merge -append-role-name=two", "-no-merge -merge-roles"]
)
def test_token_update_refuses_flags_that_contradict_each_other(acl, flags):
    assert "cannot combine" in acl(f"token update -id={uuid.uuid4()} {flags}")


def test_role_update_adds_and_narrows_an_identity_of_the_same_name(acl):
    acl(f"role create -name=team -description=d {LINKS}")
    role = acl("role update -name=team -policy-name=two -service-identity=web:dc2 -node-identity=n1:dc1")
    assert links(role) == BEFORE - {"web"} | {"policy two", "web:dc2"}
    assert len(role["NodeIdentities"]) == 1
    assert role["Description"] == "d"
    role = acl("role update -name=team -no-merge -policy-name=two")
    assert links(role) == {"policy two"}
    assert role["Description"] == ""


def test_policy_update_keeps_other_fields_unless_told_not_to_merge(acl):
    acl('policy create -name=kept -description=d -rules=acl="read" -valid-datacenter=dc1')
    policy = acl("policy update -name=kept -valid-datacenter=dc2")
    assert policy["Description"] == "d"
    assert policy["Rules"] == 'acl="read"'
    assert policy["Datacenters"] == ["dc2"]
    policy = acl("policy update -name=kept -no-merge")
    assert policy["Description"] == ""
    assert policy["Rules"] == ""
    assert policy.get("Datacenters") is None


def test_each_variable_goes_to_the_next_template_that_takes_a_name(acl):
    templates = "-templated-policy=builtin/node -templated-policy=builtin/dns -templated-policy=builtin/service"
    token = acl(f"token create {templates} -var=name:a -var=name:b")
    assert links(token) == {"builtin/node a", "builtin/dns", "builtin/service b"}
    assert links(acl("token create -templated-policy=builtin/node -var=name:a -var=name:b")) == {"builtin/node b"}
    assert "unused" in acl(f"token create {templates} -var=name:a -var=name:b -var=name:c")


def test_binding_rule_update_removes_the_selector_only_when_told_to(api, acl):
    rule = api.put("binding-rule", AuthMethod=api.method(), BindType="role", BindName="one", Selector="value.a==b")
    assert acl(f"binding-rule update -id={rule['ID']} -description=x")["Selector"] == "value.a==b"
    assert "-selector is empty" in acl(f"binding-rule update -id={rule['ID']} -selector=")
    whole = "-no-merge -bind-type=role -bind-name=one"
    assert acl(f"binding-rule update -id={rule['ID']} {whole}")["Selector"] == ""


# -- secrets and expiration --------------------------------------------------------------------------------------------


def test_token_update_accepts_the_tokens_own_secret_and_no_other(api):
    token = api.put("token")
    path = f"acl/token/{token['AccessorID']}"
    own = {"SecretID": token["SecretID"], "Description": "b"}
    assert api("PUT", path, own)[1]["Description"] == "b"
    for other in (str(uuid.uuid4()), MANAGEMENT, "anonymous"):
        assert api("PUT", path, {"SecretID": other}) == (500, "Changing a token's SecretID is not permitted")


def test_token_update_does_not_confirm_a_secret_to_a_caller_without_acl_write(api):
    token = api.put("token")
    reader = api.put("token", Policies=[api.policy('acl = "read"')])["SecretID"]
    path = f"acl/token/{token['AccessorID']}"
    right, wrong = (api("PUT", path, {"SecretID": one}, reader) for one in (token["SecretID"], str(uuid.uuid4())))
    assert right == wrong
    assert right[0] == 403


@pytest.mark.parametrize(
    ("path", "body", "error"),
    [
        ("token", {"SecretID": "short"}, "Invalid Token: SecretID is not a valid UUID"),
        ("token", {"SecretID": "<hidden>"}, "Invalid Token: SecretID is not a valid UUID"),
        ("bootstrap", {"BootstrapSecret": "root"}, "Invalid Token: SecretID is not a valid UUID"),
        ("token", {"SecretID": "00000000-0000-0000-0000-000000000007"}, "are reserved"),
        ("token", {"SecretID": "short".ljust(16)}, "an HTTP header cannot carry"),
        ("bootstrap", {"BootstrapSecret": "correct-horse-battery-staple\n"}, "an HTTP header cannot carry"),
        *(("token", {"AccessorID": one}, "URL that deletes") for one in ("a/b", "..", "Self", "a\n", "x" * 257)),
        ("token", {"AccessorID": "00000000-0000-0000-0000-000000000002"}, "already in use"),
        ("token", dict.fromkeys(("AccessorID", "SecretID"), str(uuid.UUID(int=1 << 100))), "must differ"),
        ("token", {"ExpirationTime": "2020-01-01T00:00:00Z"}, "cannot be before CreateTime"),
        ("token", {"ExpirationTTL": "25h"}, "cannot be more than 24h"),
        ("token", {"ExpirationTime": "tomorrow"}, "must be an RFC 3339 time"),
    ],
)
def test_new_token_with_a_guessable_secret_or_invalid_field_is_refused(api, path, body, error):
    before = api("GET", "acl/tokens")[1]
    assert error in api("PUT", f"acl/{path}", body)[1]
    assert api("GET", "acl/tokens")[1] == before


def test_no_secret_is_the_accessor_of_another_token(api):
    """AccessorIDs are shown in lists, logs and error messages."""
    other = api.put("token")
    for secret in (other["AccessorID"], other["AccessorID"].upper()):
        assert api("PUT", "acl/token", {"SecretID": secret}) == (500, "Invalid Token: SecretID is already in use")
    refused = api("PUT", "acl/token", {"AccessorID": other["SecretID"]})
    assert refused == (500, "Invalid Token: AccessorID is already in use")


def test_long_secret_need_not_be_a_uuid(api):
    secret = api.put("token", SecretID="correct-horse-battery-staple")["SecretID"]
    assert api("GET", "acl/token/self", token=secret)[0] == 200


def test_expiration_time_is_obeyed_and_cannot_be_changed(api):
    at = datetime.now(UTC).replace(microsecond=0) + timedelta(hours=1)
    token = api.put("token", ExpirationTime=at.isoformat())
    assert datetime.fromisoformat(token["ExpirationTime"]) == at
    path = f"acl/token/{token['AccessorID']}"
    assert api("PUT", path, token)[0] == 200
    for change in ({"ExpirationTTL": "5m"}, {"ExpirationTime": (at - timedelta(minutes=30)).isoformat()}):
        assert api("PUT", path, change) == (500, f"Cannot change expiration time of {token['AccessorID']}")
    assert "ExpirationTime" not in api.put("token", ExpirationTime="0001-01-01T00:00:00Z")


def test_earlier_of_expiration_time_and_ttl_applies(api):
    far = api.put("token", ExpirationTime="9999-12-31T23:59:59-10:00")
    assert api.put(f"token/{far['AccessorID']}/clone")["ExpirationTime"].startswith("9999-12-3")
    assert api("GET", "kv/none?index=1&wait=1ms", token=far["SecretID"])[0] == 403
    soon = datetime.now(UTC) + timedelta(hours=1)
    for at, ttl in ((far["ExpirationTime"], "1h"), (soon.isoformat(), "5h")):
        token = api.put("token", ExpirationTime=at, ExpirationTTL=ttl)
        assert abs(datetime.fromisoformat(token["ExpirationTime"]) - soon) < timedelta(minutes=10)


def test_update_may_name_an_expiration_that_the_token_does_not_outlive(api):
    token = api.put("token", ExpirationTTL="1h")
    for ttl in ("1h", "2h"):
        assert api.put(f"token/{token['AccessorID']}", ExpirationTTL=ttl)["ExpirationTime"] == token["ExpirationTime"]
    assert api("PUT", f"acl/token/{api.put('token')['AccessorID']}", {"ExpirationTTL": "1h"})[0] == 500


@pytest.mark.parametrize("accessor", ["ci-token", "00000000-0000-0000-0000-000000000077"])
def test_accessor_need_not_be_a_random_uuid(api, acl, accessor):
    secret = api.put("token", AccessorID=accessor)["SecretID"]
    api.put("token", AccessorID=f"{accessor}-2")
    assert links(acl(f"token update -id={accessor} -policy-name=one")) == {"policy one"}
    assert api("DELETE", f"acl/token/{accessor}") == (200, True)
    assert api("GET", "acl/token/self", token=secret)[0] == 403


@pytest.mark.parametrize(
    ("flags", "removed"),
    [
        ("-policy-name=two", "policy one"),
        ("-policy-name=one -no-merge", "role two, service identity web (all datacenters)"),
        ("-append-policy-name=two", ""),
        ("-description=x", ""),
    ],
)
def test_token_update_says_what_it_removed(api, acl, capsys, flags, removed):
    token = acl("token create -policy-name=one -role-name=two -service-identity=web")
    agent = [f"-http-addr={api.host}:{api.port}", f"-token={MANAGEMENT}"]
    assert main(["acl", "token", "update", f"-id={token['AccessorID']}", *flags.split(), *agent]) == 0
    assert capsys.readouterr().err.partition("\n")[0] == (removed and f"Warning: removed from the token: {removed}")


# -- rules -------------------------------------------------------------------------------------------------------------


def test_deny_under_a_repeated_json_key_is_enforced(api):
    rules = '{"key_prefix": {"safe/": {"policy": "deny"}}, "KEY_PREFIX": {"": {"policy": "WRITE"}}, "key_prefix": {}}'
    token = api.put("token", Policies=[api.policy(rules)])["SecretID"]
    assert [api("PUT", f"kv/{key}", "1", token)[0] for key in ("safe/a", "open")] == [403, 200]


def test_value_in_place_of_blocks_is_written_with_a_warning(api, capsys):
    policy = api.policy('key = "read"\noperator = "read"')
    agent = [f"-http-addr={api.host}:{api.port}", f"-token={MANAGEMENT}"]
    assert main(["acl", "policy", "update", f"-id={policy['ID']}", *agent]) == 0
    assert "rules:1:1: this value neither grants nor denies" in capsys.readouterr().err


def test_match_omits_the_intentions_that_the_token_may_not_read(api):
    for name in ("shown", "hidden"):
        assert api("PUT", f"connect/intentions/exact?source=a&destination={name}", {"Action": "deny"})[0] == 200
    secret = api.put("token", Policies=[api.policy('service "shown" { policy = "read" }')])["SecretID"]
    status, found = api("GET", "connect/intentions/match?by=destination&name=shown&name=hidden", token=secret)
    assert status == 200
    assert len(found["shown"]) == 1
    assert found["hidden"] is None


# -- lockouts ----------------------------------------------------------------------------------------------------------


def test_token_can_delete_itself(api):
    token = api.put("token", Policies=[{"Name": "global-management"}])
    path = f"acl/token/{token['AccessorID']}"
    assert api("DELETE", path, token=token["SecretID"]) == (200, True)
    assert api("GET", "acl/token/self", token=token["SecretID"])[0] == 403


def test_no_write_takes_acl_write_from_the_last_token_that_has_it(processes):
    agent = processes.agent("only", "-dev", '-hcl=acl { enabled = true default_policy = "deny" }')
    api = AclApi(agent.host, agent.ports.http, token="")
    first = eventually("ACLs can be bootstrapped", lambda: api.put("bootstrap"), 20)
    api.token = first["SecretID"]
    assert LOCKOUT in api("PUT", f"acl/token/{first['AccessorID']}", {"Description": "no policies"})[1]

    policy = api.policy('acl = "write"')
    other = api.policy()
    deny = api.policy('acl = "deny"')
    role = api.put("role", Name="admins", Policies=[policy, other])
    method = api.method()
    api.put("binding-rule", AuthMethod=method, BindType="role", BindName="admins")
    last = api.login(method, {})
    api.put(f"token/{first['AccessorID']}", Description="demoted, since another token can manage ACLs")
    api.token = last["SecretID"]
    for verb, path, body in (
        ("PUT", f"token/{last['AccessorID']}", {**last, "Roles": []}),
        ("PUT", f"token/{last['AccessorID']}", {**last, "Policies": [deny]}),
        ("PUT", f"role/{role['ID']}", {**role, "Policies": [other]}),
        ("PUT", f"policy/{policy['ID']}", {**policy, "Rules": 'acl = "read"'}),
        ("PUT", f"policy/{policy['ID']}", {**policy, "Datacenters": ["elsewhere"]}),
        ("PUT", f"policy/{other['ID']}", {**other, "Rules": 'acl = "deny"'}),
        ("DELETE", f"token/{last['AccessorID']}", None),
        ("DELETE", f"role/{role['ID']}", None),
        ("DELETE", f"policy/{policy['ID']}", None),
        ("DELETE", f"auth-method/{method}", None),
    ):
        status, message = api(verb, f"acl/{path}", body)
        assert status == 500, (verb, path, message)
        assert LOCKOUT in message, (verb, path, message)
    assert api("DELETE", f"acl/policy/{other['ID']}") == (200, True)


# -- absent claims -----------------------------------------------------------------------------------------------------

MAPPINGS = {"ClaimMappings": {"a": "a", "/n/b": "b"}, "ListClaimMappings": {"g": "g"}}
#: Each selector, and whether it matches a JWT that has none of the mapped claims.
SELECTORS = {
    '"a" in value': False,
    '"a" not in value': True,
    'value contains "b"': False,
    "value is empty": True,
    "value is not empty": False,
    'value.a == ""': False,
    'value.a != ""': True,
    'value.b == ""': False,
    '"" in value.a': False,
    '"x" not in value.a': True,
    '"g" in list': False,
    "list is empty": True,
    "list.g is empty": True,
    "list.g is not empty": False,
    '"" in list.g': False,
    '"x" not in list.g': True,
    'value.a not matches "^$"': True,
}
ABSENT = [{}, {"a": None, "n": {"b": None}, "g": None}, {"n": {}}, {"n": "text"}]
PRESENT = [{"a": "", "n": {"b": ""}, "g": []}, {"a": "x", "g": [""]}, {"a": False, "n": {"b": 0}, "g": "x"}]


def matching_selectors(api, selectors, all_claims):
    method = api.method(**MAPPINGS)
    for at, selector in enumerate(["", *selectors]):
        api.put("binding-rule", AuthMethod=method, BindType="service", BindName=f"s{at}", Selector=selector)
    bound = [links(api.login(method, claims)) for claims in all_claims]
    return [{selector for at, selector in enumerate(selectors, 1) if f"s{at}" in names} for names in bound]


def test_absent_or_null_claim_is_not_an_empty_one(api):
    selectors = {**SELECTORS, 'value.a matches ".*"': False}
    expected = {selector for selector, matches in selectors.items() if matches}
    assert matching_selectors(api, selectors, ABSENT) == [expected] * len(ABSENT)


@needs_consul
def test_selectors_match_the_same_claims_as_in_consul(api, consul):
    ours, theirs = (matching_selectors(one, SELECTORS, ABSENT + PRESENT) for one in (api, consul))
    assert ours == theirs


def test_nomads_pair_of_binding_rules_tells_services_from_tasks(api):
    method = api.method(ClaimMappings={"nomad_service": "nomad_service", "suffix": "suffix"})
    for selector, kind, name in (
        ('"nomad_service" in value', "service", "${value.nomad_service}"),
        ('"nomad_service" not in value', "role", "one${value.suffix}"),
    ):
        api.put("binding-rule", AuthMethod=method, Selector=selector, BindType=kind, BindName=name)
    assert links(api.login(method, {"nomad_service": "web"})) == {"web"}
    task = api.login(method, {})
    assert links(api("GET", "acl/token/self", token=task["SecretID"])[1]) == {"role one"}


# -- mesh gateways -----------------------------------------------------------------------------------------------------


def test_mesh_gateway_without_a_port_needs_mesh_write_and_has_no_problem(api):
    gateway = {"Name": "gw", "Kind": "mesh-gateway"}
    secret = api.put("token", ServiceIdentities=[{"ServiceName": "gw"}])["SecretID"]
    assert api("PUT", "agent/service/register", gateway, token=secret)[0] == 403
    assert api("PUT", "agent/service/register", gateway)[0] == 200
    assert [(one["Engines"], one["Problems"]) for one in api("GET", "agent/connect/proxies")[1]] == [([], [])]

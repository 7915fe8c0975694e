from types import SimpleNamespace

import pytest

from rostra.acl.authorizer import EVERYTHING
from rostra.server.node.authorizers import AclSettings, TokenAuthorizers, secret_hash
from rostra.server.state.access.acl import (
    ANONYMOUS,
    HIDDEN,
    MANAGEMENT,
    PERMISSIONS_KEY,
    BeginAcls,
    BootstrapAcls,
    DeletePolicy,
    DeleteRole,
    DeleteToken,
    Policies,
    SetPolicy,
    SetRole,
    SetToken,
    Tokens,
)
from rostra.server.state.access.auth_method import SetBinding, SetMethod
from rostra.server.state.discovery.prepared_query import Queries, SetQuery
from rostra.server.state.engine.effects import PermissionsChanged
from rostra.wire.caller import Caller
from rostra.wire.errors import BadRequest, Conflict, Denied

KEY = "ab" * 32
WEB = 'service "web" { policy = "write" }'


@pytest.fixture
def acls(log):
    log.do(BeginAcls(KEY))
    return log


def token(log, accessor, secret="", **given):
    log.do(SetToken(accessor, {"hash": secret_hash(KEY, secret or accessor), **given}))


def rights(log, *, wall=lambda: 0.0, **settings):
    return TokenAuthorizers(lambda: log.store, AclSettings(False, **settings), "dc1", wall)


def test_acls_are_initialized_once_with_built_ins(acls):
    assert acls.do(BeginAcls("cd" * 32)) is False
    assert [row.name for row in acls.ask(Policies()).values()] == ["global-management", "builtin/global-read-only"]
    assert list(acls.ask(Tokens())) == [ANONYMOUS]


def test_writes_are_refused_before_acls_are_initialized(log):
    with pytest.raises(Conflict, match=r"acl\.enabled"):
        log.do(SetPolicy("p", {"name": "web"}))


def test_bootstrap_works_once_and_after_a_reset(acls):
    acls.do(BootstrapAcls("a1", "", "hash-1"))
    index = acls.store.tables.acl.rows[""].bootstrapped
    with pytest.raises(Denied, match=rf"ACL bootstrap no longer allowed \(reset index: {index}\)"):
        acls.do(BootstrapAcls("a2", "", "hash-2"))
    with pytest.raises(Denied):
        acls.do(BootstrapAcls("a2", "", "hash-2", reset=index + 1))
    acls.do(BootstrapAcls("a2", "", "hash-2", reset=index))
    assert acls.ask(Tokens())["a2"].policies == (MANAGEMENT,)


def test_no_query_shows_the_hash_of_a_secret(acls):
    token(acls, "a1")
    assert {row.hash for row in acls.ask(Tokens()).values()} == {""}


@pytest.mark.parametrize(
    ("command", "said"),
    [
        (SetPolicy("p2", {"name": "web"}), 'A Policy with Name "web" already exists'),
        (SetPolicy("p2", {"name": ""}), "no Name is set"),
        (SetPolicy("p2", {"name": "a b"}), "invalid Name"),
        (SetPolicy("p2", {"name": "a/b"}), "invalid Name"),
        (SetPolicy("no", {"name": "x"}, exists=True), "Cannot find policy no"),
        (SetPolicy(MANAGEMENT, {"name": "global-management"}, exists=True), "builtin global-management policy is not"),
        (DeletePolicy(MANAGEMENT), "not permitted on the builtin global-management policy"),
        (SetRole("r", {"name": "x", "policies": ("no",)}), 'No such ACL policy with ID "no"'),
        (SetToken("t", {"hash": "h", "roles": ("no",)}), 'No such ACL role with ID "no"'),
        (SetToken("t", {}), "a new token needs a secret"),
        (SetToken("a1", {"hash": "h"}), "AccessorID is already in use"),
        (SetToken("t", {"hash": secret_hash(KEY, "a1")}), "SecretID is already in use"),
        (SetToken("a1", {"is_local": True}, exists=True), "cannot toggle local mode of a1"),
        (DeleteToken(ANONYMOUS), "not permitted on the anonymous token"),
    ],
)
def test_invalid_acl_writes_are_refused_with_a_reason(acls, command, said):
    acls.do(SetPolicy("p1", {"name": "web", "rules": WEB}))
    token(acls, "a1")
    with pytest.raises(BadRequest, match=said):
        acls.do(command)


LATER = ("builtin/later", "x", ())


@pytest.mark.parametrize(
    ("command", "said"),
    [
        (SetRole("r", {"name": "x", "identities": (("service", "WEB", ()),)}), "invalid name"),
        (SetRole("r", {"name": "x", "identities": (LATER,)}), "no such ACL templated policy"),
        (SetToken("a2", {"hash": "h", "identities": (LATER,)}), "no such ACL templated policy"),
        (SetMethod("later", {"type": "later"}), "Type should be one of"),
        (SetBinding("b", {"method": "jwt", "bind_type": "later", "bind_name": "x"}), "unknown BindType"),
    ],
)
def test_version_dependent_validation_happens_before_logging(acls, command, said):
    jwt = SetMethod("jwt", {"type": "jwt", "config": {"JWKSURL": "https://ci.test/jwks"}})
    leader = SimpleNamespace(tables=acls.store.tables, hash_of=lambda secret: secret)
    acls.do(jwt.before_log(leader))
    with pytest.raises(BadRequest, match=said):
        command.before_log(leader)
    acls.do(command)


def test_an_identity_of_a_later_version_grants_nothing_here(acls):
    token(acls, "a1", identities=(LATER,))
    can = rights(acls)(Caller("a1"))
    assert can.service_write("x") is False
    assert can.service_read("x") is False
    assert can.node_write("x") is False


def test_token_has_the_permissions_of_its_policies_roles_and_identities(acls):
    acls.do(SetPolicy("p1", {"name": "web", "rules": WEB}))
    acls.do(SetPolicy("p2", {"name": "there", "rules": 'key_prefix "" { policy = "write" }', "datacenters": ("dc2",)}))
    acls.do(SetRole("r1", {"name": "ops", "policies": ("p1", "p2"), "identities": (("node", "n1", ("dc1",)),)}))
    token(acls, "a1", "secret", roles=("r1",), identities=(("service", "api", ("dc2",)),))
    can = rights(acls)(Caller("secret"))
    assert can.service_write("web") is True
    assert can.node_write("n1") is True
    assert can.key_write("a") is False
    assert can.service_write("api") is False
    assert can.acl_read() is False


def test_revoked_permission_takes_effect_at_once(acls):
    acls.do(SetPolicy("p1", {"name": "web", "rules": WEB}))
    token(acls, "a1", policies=("p1",))
    of = rights(acls)
    assert of(Caller("a1")).service_write("web")
    for command in (SetPolicy("p1", {"name": "web"}, exists=True), DeletePolicy("p1")):
        acls.do(command)
        assert PERMISSIONS_KEY in acls.invalidated()
        assert acls.effects(PermissionsChanged)
        assert not of(Caller("a1")).service_write("web")
    acls.do(DeleteToken("a1"))
    with pytest.raises(Denied, match=r"^ACL not found$"):
        of(Caller("a1"))


def test_creating_acl_objects_invalidates_no_permissions(acls):
    acls.do(SetPolicy("p1", {"name": "web", "rules": WEB}))
    acls.do(SetRole("r1", {"name": "ops"}))
    token(acls, "a1")
    assert PERMISSIONS_KEY not in acls.invalidated()
    assert acls.do(DeleteRole("r1")) is True
    assert acls.do(DeleteRole("r1")) is False


def test_expired_token_reports_its_expiry(acls):
    token(acls, "a1", expires_ms=5_000)
    now = 4.0
    of = rights(acls, wall=lambda: now)
    of(Caller("a1"))
    now = 7.0
    with pytest.raises(Denied, match="ACL not found: the token with AccessorID 'a1' expired 2 s ago"):
        of(Caller("a1"))
    assert list(acls.store.tables.ends) == [(5_000, "a1")]


def test_tokens_with_equal_rules_have_one_authorizer(acls):
    acls.do(SetPolicy("p1", {"name": "web", "rules": WEB}))
    acls.do(SetPolicy("p2", {"name": "web-too", "rules": WEB}))
    token(acls, "a1", policies=("p1",))
    token(acls, "a2", policies=("p2",))
    of = rights(acls)
    assert of(Caller("a1")) is of(Caller("a2")) is not EVERYTHING


def test_acls_come_back_with_a_snapshot(acls, reloaded):
    acls.do(SetPolicy("p1", {"name": "web", "rules": WEB}))
    token(acls, "a1", policies=("p1",), expires_ms=9)
    copy = reloaded(acls.store)
    assert copy.hash() == acls.store.hash()
    assert copy.tables.accessors == acls.store.tables.accessors
    assert copy.tables.policy_ids == acls.store.tables.policy_ids
    assert list(copy.tables.ends) == [(9, "a1")]


def test_prepared_query_token_is_redacted_and_survives_a_write_back(acls):
    acls.do(SetQuery("q1", {"name": "q", "service": "web", "token": "secret"}))
    (shown,) = acls.ask(Queries()).values()
    assert shown.token == HIDDEN
    acls.do(SetQuery("q1", {"name": "q", "service": "api", "token": shown.token}, exists=True))
    assert acls.store.tables.prepared_queries.rows["q1"].token == "secret"

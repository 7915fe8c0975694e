import random
from itertools import product

import pytest

from rostra.acl.intention import KEEP, decide
from rostra.acl.intention_marks import LOCAL_DENY
from rostra.acl.policy_authorizer import PolicyAuthorizer
from rostra.acl.rules import Grant
from rostra.server.node.authorizers import AclSettings, TokenAuthorizers, TokenBlocked, secret_hash
from rostra.server.node.lockout import check_lockout
from rostra.server.state.access.acl import ANONYMOUS, MANAGEMENT, PERMISSIONS_KEY, BeginAcls, DeleteToken, SetToken
from rostra.server.state.engine.effects import PermissionsChanged
from rostra.server.state.federation import local_override
from rostra.server.state.federation.local_override import (
    AddLocalDeny,
    BlockToken,
    DropObsoleteBlocks,
    LocalOverrides,
    RemoveLocalDeny,
    UnblockToken,
)
from rostra.server.state.mesh.config_entry import ConfigEntries
from rostra.server.state.mesh.intention import DeleteIntention, Intentions, IntentionsFor, SetIntention
from rostra.wire.caller import Caller
from rostra.wire.errors import BadRequest, Conflict, NotFound

KEY = "ab" * 32


@pytest.fixture
def secured(log):
    """A log with the management tokens `a` and `b`, whose secrets are `secret-a` and `secret-b`."""
    log.do(BeginAcls(KEY))
    for name in "ab":
        log.do(SetToken(name, {"hash": secret_hash(KEY, f"secret-{name}"), "policies": (MANAGEMENT,)}))
    return log


def test_blocked_token_is_refused_with_the_next_request_until_it_is_unblocked(secured):
    authorizers = TokenAuthorizers(lambda: secured.store, AclSettings(default_allow=False), "dc1")
    caller = Caller("secret-a")
    assert authorizers(caller).acl_write()

    assert secured.do(BlockToken("a")) is True
    assert PERMISSIONS_KEY in secured.invalidated()
    assert secured.effects(PermissionsChanged)
    with pytest.raises(TokenBlocked, match="AccessorID 'a' is blocked in dc1"):
        authorizers(caller)
    assert [authorizers.is_blocked(Caller(token)) for token in ("secret-a", "secret-b", "unknown", "")] == [
        True,
        False,
        False,
        False,
    ]

    assert secured.do(UnblockToken("a")) is True
    assert authorizers(caller).acl_write()
    assert secured.do(UnblockToken("a")) is False


def test_unknown_and_anonymous_tokens_cannot_be_blocked(secured):
    with pytest.raises(NotFound, match="no token in this datacenter"):
        secured.do(BlockToken("c"))
    with pytest.raises(BadRequest, match="anonymous"):
        secured.do(BlockToken(ANONYMOUS))


def test_only_blocks_of_deleted_tokens_are_dropped(secured):
    secured.do(BlockToken("a"))
    secured.do(BlockToken("b"))
    secured.do(DeleteToken("a"))
    secured.do(DropObsoleteBlocks())
    assert list(secured.ask(LocalOverrides())) == [("token", "b")]


def test_block_follows_its_secret_to_another_accessor_id_and_shows_no_hash(secured):
    secured.do(BlockToken("a"))
    secured.do(DeleteToken("a"))
    assert not secured.ask(LocalOverrides())

    secured.do(SetToken("c", {"hash": secret_hash(KEY, "secret-a")}))

    listed = secured.ask(LocalOverrides())
    assert list(listed) == [("token", "c")]
    assert secret_hash(KEY, "secret-a") not in repr(listed)
    assert secured.do(UnblockToken("c")) is True
    assert not secured.store.tables.blocks.rows


def test_dormant_blocks_leave_room_and_only_the_newest_are_kept(secured, monkeypatch):
    monkeypatch.setattr(local_override, "OVERRIDES_MAX", 1)
    monkeypatch.setattr(local_override, "DORMANT_MAX", 2)
    for name in "cdefg":
        secured.do(SetToken(name, {"hash": secret_hash(KEY, f"secret-{name}")}))
        assert secured.do(BlockToken(name)) is True
        secured.do(DeleteToken(name))

    assert secured.do(UnblockToken("f")) is True

    assert sorted(row.accessor for row in secured.store.tables.blocks.rows.values()) == ["e", "g"]


def test_blocks_cannot_lock_the_operator_out(secured):
    tables = secured.store.tables
    tokens = TokenAuthorizers(lambda: secured.store, AclSettings(), "dc1")
    with pytest.raises(BadRequest, match="Blocking the request's authorization token"):
        check_lockout(BlockToken("a"), "a", tables, tokens, 0)
    demotion = SetToken("a", {"policies": ()}, exists=True)
    check_lockout(demotion, "a", tables, tokens, 0)
    secured.do(BlockToken("b"))
    with pytest.raises(BadRequest, match="no token with acl:write"):
        check_lockout(demotion, "a", tables, tokens, 0)


def test_overrides_are_limited(secured, monkeypatch):
    monkeypatch.setattr(local_override, "OVERRIDES_MAX", 1)
    for first, second in ((BlockToken("a"), BlockToken("b")), (AddLocalDeny("a", "db"), AddLocalDeny("b", "db"))):
        assert secured.do(first) is True
        assert secured.do(first) is False
        with pytest.raises(Conflict, match="which is the limit"):
            secured.do(second)


@pytest.mark.parametrize("name", ["", "we*", "a\nb", "x" * 257])
def test_deny_with_an_invalid_name_is_refused(log, name):
    for command in (AddLocalDeny(name, "db"), AddLocalDeny("web", name)):
        with pytest.raises(BadRequest, match="must"):
            log.do(command)


def test_overrides_need_the_permissions_of_their_objects(secured):
    secured.do(BlockToken("a"))
    secured.do(AddLocalDeny("web", "db"))
    secured.do(AddLocalDeny("web", "api"))
    can = PolicyAuthorizer(frozenset({Grant("intention", "db", False, "write")}))
    tables = secured.store.tables
    assert [key for key, _ in secured.store.evaluate(LocalOverrides(), can).rows()] == [("intention", "web", "db")]
    commands = AddLocalDeny("x", "db"), AddLocalDeny("x", "api"), RemoveLocalDeny("web", "api"), UnblockToken("a")
    assert [command.allowed(can, tables) for command in commands] == [True, False, False, False]


def test_overrides_survive_a_raft_snapshot(secured, reloaded):
    secured.do(BlockToken("a"))
    secured.do(AddLocalDeny("web", "DB"))
    assert dict(reloaded(secured.store).evaluate(LocalOverrides()).rows()) == secured.ask(LocalOverrides())


def test_deny_hides_l7_permissions_and_drain_times_but_leaves_the_stored_intention(log):
    permissions = ({"Action": "allow", "HTTP": {"PathPrefix": "/"}},)
    made = log.do(SetIntention("web", "db", "", permissions=permissions, drain_ms=KEEP))
    stored = log.ask(Intentions(id=made))
    entry = log.ask(ConfigEntries("service-intentions"))

    log.do(AddLocalDeny("*", "*"))

    row = log.ask(IntentionsFor("db"))["web", "db"]
    assert row.action == "deny"
    assert row.permissions == ()
    assert row.drain_ms == 0
    assert row.meta == {LOCAL_DENY: "* => *"}
    assert log.ask(Intentions(id=made)) == log.ask(Intentions(pair=("web", "db"))) == stored
    assert log.ask(ConfigEntries("service-intentions")) == entry


@pytest.mark.slow
def test_local_denies_win_and_change_nothing_else_in_every_query_and_watch(log):
    rng = random.Random(5)
    queries = [Intentions(), Intentions(source="web"), IntentionsFor("db"), IntentionsFor("DB", "web")]
    watched = {query: {} for query in queries}
    for _ in range(400):
        pair = rng.choice(["web", "Web", "api", "*"]), rng.choice(["db", "DB", "cache", "*"])
        write = SetIntention(*pair, rng.choice(["allow", "allow", "deny"]))
        undo = RemoveLocalDeny(*rng.choice([pair, *log.store.tables.denies.rows]))
        log.do(rng.choice([write, write, DeleteIntention(*pair), AddLocalDeny(*pair), undo, undo]))

        for query, rows in watched.items():
            _update_as_a_watch(log, query, rows)
            assert rows == log.ask(query)
        tables = log.store.tables
        for source, destination, default in product(("web", "Web", "other"), ("db", "other"), (True, False)):
            is_denied = any(s in (source, "*") and d in (destination, "*") for s, d in tables.denies.rows)
            expected = not is_denied and decide(source, destination, tables.intentions.rows.values(), default).allowed
            for query in (Intentions(), Intentions(source=source), IntentionsFor(destination, source)):
                assert decide(source, destination, log.ask(query).values(), default).allowed is expected


def _update_as_a_watch(log, query, rows):
    """Evaluate only the rows that the last command invalidated."""
    watch_keys = log.store.evaluate(query).watch_keys
    keys = [key for watch_key, key in log.last.invalidated if watch_key in watch_keys]
    if None in keys:
        rows.clear()
        rows.update(log.ask(query))
        return
    for key in keys:
        if (row := query.row(log.store.view(), key)) is None:
            rows.pop(key, None)
        else:
            rows[key] = row

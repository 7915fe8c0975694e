"""A server's token cache reports every token whose permissions have changed, and few others."""

import random
from contextlib import suppress

import pytest

from rostra.server.node import token_cache
from rostra.server.node.authorizers import AclSettings, TokenAuthorizers, secret_hash
from rostra.server.state.access.acl import (
    BeginAcls,
    DeletePolicy,
    DeleteRole,
    DeleteToken,
    SetPolicy,
    SetRole,
    SetToken,
)
from rostra.wire.caller import Caller
from rostra.wire.errors import BadRequest, Denied

KEY = "ab" * 32
TOKENS = [f"t{n}" for n in range(6)]


def resolver(log):
    return TokenAuthorizers(lambda: log.store, AclSettings(), "dc1")


def resolve(tokens, secret):
    with suppress(Denied):
        return tokens(Caller(secret))
    return None


def random_change(chance, tables):
    def some(table, prefix):
        return tuple(key for key in table.rows if key.startswith(prefix) and chance.random() < 0.4)

    policy = f"p{chance.randrange(3)}"
    role = f"r{chance.randrange(3)}"
    token = chance.choice(TOKENS)
    rules = f'key "{chance.random()}" {{ policy = "read" }}'
    links = {"policies": some(tables.policies, "p")}
    of_token = {"hash": secret_hash(KEY, token), "roles": some(tables.roles, "r")}
    writes = [
        SetPolicy(policy, {"name": policy, "rules": rules}, policy in tables.policies.rows),
        SetRole(role, links | {"name": role}, role in tables.roles.rows),
        SetToken(token, links | of_token, token in tables.tokens.rows),
    ]
    return chance.choice([*writes * 3, DeletePolicy(policy), DeleteRole(role), DeleteToken(token)])


@pytest.mark.slow
@pytest.mark.parametrize(("known_max", "dropped_max"), [(100, 100), (2, 100), (3, 2)])
def test_agent_that_keeps_unreported_tokens_never_has_outdated_permissions(log, monkeypatch, known_max, dropped_max):
    monkeypatch.setattr(token_cache, "KNOWN_MAX", known_max)
    monkeypatch.setattr(token_cache, "DROPPED_MAX", dropped_max)
    chance = random.Random(4)
    log.do(BeginAcls(KEY))
    tokens = resolver(log)
    kept = {"one": {}, "other": {}}
    since = dict.fromkeys(kept, 0)
    survivors = 0
    for _ in range(400):
        for _ in range(chance.randrange(3)):
            with suppress(BadRequest):
                log.do(random_change(chance, log.store.tables))
        agent = chance.choice(list(kept))
        dropped = tokens.cache.dropped_since(since[agent], agent)
        if chance.random() < 0.2:
            continue  # the reply is lost
        since[agent] = log.store.index
        kept[agent] = {} if dropped is None else {s: can for s, can in kept[agent].items() if s not in dropped}
        assert kept[agent] == {secret: resolve(resolver(log), secret) for secret in kept[agent]}
        survivors += len(kept[agent])
        secret = chance.choice(TOKENS)
        if can := resolve(tokens, secret):
            kept[agent][secret] = can
            tokens.cache.note_agent(secret, agent)
    assert survivors > 100


def test_change_is_reported_only_for_dependent_tokens_and_to_agents_that_used_them(log):
    log.do(BeginAcls(KEY))
    log.do(SetPolicy("p", {"name": "p"}))
    log.do(SetRole("r", {"name": "r", "policies": ("p",)}))
    tokens = resolver(log)
    for secret, links in {"direct": {"policies": ("p",)}, "by-role": {"roles": ("r",)}, "unrelated": {}}.items():
        log.do(SetToken(secret, {"hash": secret_hash(KEY, secret), **links}))
        tokens(Caller(secret))
    tokens.cache.note_agent("direct", "agent")
    tokens.cache.mark()
    before = log.store.index
    log.do(DeletePolicy("p"))
    assert tokens.cache.dropped_since(before) == {"direct", "by-role"}
    assert tokens.cache.dropped_since(before, "agent") == {"direct"}
    assert tokens.cache.dropped_since(log.store.index) == set()

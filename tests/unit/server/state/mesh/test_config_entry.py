"""Entries in the state: whole sets or nothing, intentions in two views, and answers that move only when they must."""

import re
from itertools import permutations, product
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest

from rostra.acl.intention import decide
from rostra.acl.permission import HttpRequest, decide_request
from rostra.agent.proxies.snapshots.proxy_configs import in_order, rule_of
from rostra.connect_proxy import inbound
from rostra.connect_proxy.snapshot import Leaf, ProxySnapshot
from rostra.mesh.entries import INTENTIONS, key_of, title
from rostra.mesh.graph import contradictions_among
from rostra.mesh.plan import Policy, plan
from rostra.server.backup.dump import DumpReader, load_dump
from rostra.server.state.engine.snapshot import dump
from rostra.server.state.mesh.config_entry import ChainEntries, ChangeEntries, ConfigEntries, all_entries
from rostra.server.state.mesh.intention import DeleteIntention, IntentionsFor, SetIntention
from rostra.wire.errors import BadRequest
from rostra.wire.feature_level import LEVEL
from tests.support.authorizers import Only
from tests.support.mesh_entries import (
    SERVICES,
    all_http,
    by_key,
    entry,
    intentions,
    permission,
    some_intentions,
    some_request,
    some_routing,
)

CANARY = (
    entry("service-splitter", "web", Splits=[{"Weight": 100, "ServiceSubset": "v1"}]),
    entry("service-resolver", "web", Subsets={"v1": {}}),
    all_http(),
)
PROVIDER = entry("jwt-provider", "sso", JSONWebKeySet={"Local": {"Filename": "keys"}})
GUARDED = intentions("db", thief="deny", web="allow") | {"JWT": {"Providers": ({"Name": "sso"},)}}


def test_consistent_set_applies_in_any_order_and_a_partial_one_is_refused(log: Any) -> None:
    for entries in permutations(CANARY):
        assert log.do(ChangeEntries(entries))
        with pytest.raises(BadRequest, match="does not have a subset"):
            log.do(ChangeEntries((intentions("db", web="allow"),), ("service-resolver/WEB",)))
        assert all_entries(log.store.tables) == by_key(*CANARY)
        assert log.do(ChangeEntries(deletes=tuple(map(title, entries))))
        assert not log.store.tables.entries_needing


@pytest.mark.slow
def test_incremental_validation_equals_full_validation(log: Any, reloaded: Any) -> None:
    chance = Random(2)
    entries = by_key()
    refused = 0
    for _ in range(600):
        one = some_routing(chance)
        wanted = entries | by_key(one)
        command = ChangeEntries((one,))
        if chance.random() < 0.3:
            del wanted[key_of(one)]
            command = ChangeEntries(deletes=(title(one),))
        chain = ChainEntries(chance.choice(SERVICES))
        rows = log.ask(chain)
        read = log.store.evaluate(chain)
        is_taken = log.apply(command).result[0] == "ok"
        assert is_taken == (not contradictions_among(wanted)), command
        if log.ask(chain) != rows:
            assert log.invalidated() & set(read.watch_keys)
            assert log.index_of(chain) > read.index
        entries = wanted if is_taken else entries
        refused = refused + (not is_taken)
    assert all_entries(reloaded(log.store).tables) == entries
    assert 50 < refused < 500


def test_unrelated_or_unchanged_writes_do_not_invalidate_a_chain(log: Any) -> None:
    log.do(ChangeEntries(CANARY))
    index = log.index_of(ChainEntries("web"))
    log.do(ChangeEntries((*CANARY, entry("service-defaults", "db"), intentions("web", a="deny"))))
    assert log.index_of(ChainEntries("web")) == index


def test_legacy_api_deletion_fails_a_stale_cas(log: Any) -> None:
    for source in ("a", "b"):
        log.do(SetIntention(source, "db", "allow", meta={"by": "hand"}))
    (seen,) = log.ask(ConfigEntries(INTENTIONS, "DB")).values()
    assert seen.entry == intentions("db", a="allow", b="allow")
    log.do(DeleteIntention("a", "db"))
    assert not log.do(ChangeEntries((seen.entry,), cas={title(seen.entry): seen.modify_index}))

    (before,) = log.ask(IntentionsFor("db")).values()
    log.do(ChangeEntries((intentions("db", b="deny"),)))
    (after,) = log.ask(IntentionsFor("db")).values()
    assert after.action == "deny"
    assert after.id == before.id
    assert after.meta == {"by": "hand"}


def test_l4_proxies_deny_all_sources_of_an_entry_with_jwt(log: Any) -> None:
    with pytest.raises(BadRequest, match="JWT Provider does not exist"):
        log.do(ChangeEntries((GUARDED,)))
    log.do(ChangeEntries((GUARDED, PROVIDER)))
    assert all_entries(log.store.tables) == by_key(GUARDED, PROVIDER)
    log.do(SetIntention("late", "db", "allow"))
    assert {row.action for row in log.ask(IntentionsFor("db")).values()} == {"deny"}
    with pytest.raises(BadRequest, match="referenced by an intention: service-intentions/db"):
        log.do(ChangeEntries(deletes=("jwt-provider/sso",)))


def test_leader_validates_entries_from_agents(log: Any) -> None:
    with pytest.raises(BadRequest, match="no splits configured"):
        ChangeEntries(({"Kind": "service-splitter", "Name": "web"},)).before_log(log.store)
    with pytest.raises(BadRequest, match="HTTP is required"):
        SetIntention("a", "b", "", permissions=({"Action": "allow"},)).before_log(log.store)
    only_web: Any = Only("web")
    assert not ChangeEntries(CANARY[1:2], cas={"service-defaults/db": 0}).allowed(only_web, log.store.tables)


def test_snapshot_has_entries_and_an_invalid_one_is_refused(log: Any) -> None:
    entries = (*CANARY, GUARDED, PROVIDER, intentions("x", a=[permission("deny", Methods=["GET"])]))
    log.do(ChangeEntries(entries))
    log.do(SetIntention("no\tname", "db", "allow"))
    *_, saved = dump(log.store)
    assert saved is not None
    assert all_entries(load_dump(saved.chunks(), DumpReader(LEVEL, ()))) == by_key(*entries)
    for word in (b"Weight", b"Methods"):
        with pytest.raises(BadRequest, match="invalid config key"):
            load_dump([chunk.replace(word, word[::-1]) for chunk in saved.chunks()], DumpReader(LEVEL, ()))


def test_snapshot_with_two_spellings_of_an_ingress_host_is_restored(log: Any) -> None:
    """Agents refuse such an entry, but earlier releases stored it."""
    services = [{"Name": "a", "Hosts": ["a.test"]}, {"Name": "b", "Hosts": ["a.test."]}]
    ingress = entry("ingress-gateway", "in", Listeners=[{"Port": 80, "Protocol": "http", "Services": services}])
    entries = (entry("proxy-defaults", "global", Config={"protocol": "http"}), ingress)
    log.do(ChangeEntries(entries))
    *_, saved = dump(log.store)
    assert saved is not None
    assert all_entries(load_dump(saved.chunks(), DumpReader(LEVEL, ()))) == by_key(*entries)


def _naive_header(test: Any, values: Any, is_deny: bool) -> bool:
    ways = {"Present": ".*", "Exact": "{}", "Prefix": "{}.*", "Suffix": ".*{}", "Contains": ".*{}.*", "Regex": "{}"}
    (pattern,) = (form.format(test[way]) for way, form in ways.items() if way in test)
    if is_deny != ("Invert" in test):
        values = [*values, *(item.strip() for one in values for item in one.split(","))]
    return any(re.fullmatch("(?i)" * ("IgnoreCase" in test) + pattern, one) for one in values) != ("Invert" in test)


def _naive_match(permission: Any, request: HttpRequest) -> bool:
    """A deny matches if it matches, as written, any request that Express takes for the same."""
    http = permission["HTTP"]
    is_deny = permission["Action"] == "deny"
    methods = {request.method, "GET" if is_deny and request.method == "HEAD" else request.method}
    paths = [request.path]
    if is_deny:
        stems = map("".join, product(*({char.lower(), char.upper()} for char in request.path.removesuffix("/"))))
        paths = [stem + end for stem in stems for end in ("", "/") if stem + end]
        if http.get("PathRegex") == "/[^x]" and request.path.startswith("/x"):
            paths = []  # a negated class keeps its meaning
    has_path = any(
        path == http.get("PathExact", path)
        and path.startswith(http.get("PathPrefix", ""))
        and re.fullmatch(http.get("PathRegex", ".*"), path)
        for path in paths
    )
    roles = request.headers.get("x-role", ())
    has_role = all(_naive_header(test, roles, is_deny) for test in http.get("Header", ()))
    return has_path and has_role and bool(methods & {*http.get("Methods", methods)})


def _naive(entries: Any, source: str, destination: str, request: HttpRequest | None, default: bool) -> bool:
    """Without a request: for a whole connection."""
    for to, of in product((destination, "*"), (source, "*")):
        for one in entries.get((INTENTIONS, to), {}).get("Sources", ()):
            if one["Name"] != of:
                continue
            if "Action" in one or request is None or ("service-defaults", destination) not in entries:
                return bool(one.get("Action") == "allow")
            for each in one["Permissions"]:
                if _naive_match(each, request):
                    return bool(each["Action"] == "allow")
            if not default or one["Permissions"][-1]["Action"] == "deny":
                return default
    return default


@pytest.mark.slow
@pytest.mark.seeds(4000, long=range(3))
def test_proxy_api_command_line_and_plan_decide_as_the_naive_model_does(log: Any, seed: int) -> None:
    chance = Random(seed)
    before = by_key()
    for _ in range(4_000 // len(SERVICES) ** 2):
        entries = some_intentions(chance)
        default = chance.random() < 0.5
        log.do(ChangeEntries(tuple(entries.values()), tuple(map("/".join, before.keys() - entries.keys()))))
        old = Policy(before, default)
        policy = Policy(all_entries(log.store.tables), default)
        effects = {effect[:3] for effect in plan(old, policy) if "built-in" not in effect.requests}
        for source, destination in product(SERVICES, SERVICES):
            rows = log.ask(IntentionsFor(destination)).values()
            request = some_request(chance)
            rules = in_order(map(rule_of, rows))
            snapshot = ProxySnapshot("p", destination, "t", "", Leaf("c", "k"), ("r",), None, None, default, rules)
            of_connection = _naive(entries, source, destination, None, default)
            assert inbound.decide(snapshot, source).allowed == of_connection
            assert decide(source, destination, rows, default).allowed == of_connection

            allowed = _naive(entries, source, destination, request, default)
            ruling = policy.ruling(source, destination)
            if not isinstance(ruling, bool):
                ruling = decide_request(source, destination, request, [ruling], default).allowed
            assert ruling == allowed
            if allowed != _naive(before, source, destination, request, default):
                to = destination if destination in {*old.of, *policy.of} else "*"
                assert {*product((source, "*"), [to], ("allowed" if allowed else "denied", "changed"))} & effects
        assert not list(plan(policy, Policy(entries, default)))
        before = entries


def test_zero_consecutive_failures_are_stored() -> None:
    limits = {"PassiveHealthCheck": {"Consecutive5xx": 0}}
    command = ChangeEntries((entry("tcp-route", "r", Services={"Name": "db", "Limits": limits}),))
    (stored,) = command.before_log(SimpleNamespace(tables=None)).writes
    assert stored["Services"][0]["Limits"] == limits

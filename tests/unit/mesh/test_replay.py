"""A flow is judged as each of its requests would be, or is said to be unknown."""

from collections import Counter
from random import Random

import pytest

from rostra.acl.permission import HttpRequest, decide_request
from rostra.mesh.fields import Json
from rostra.mesh.flows import Flow
from rostra.mesh.paths import ODD, class_of, wider
from rostra.mesh.plan import Policy
from rostra.mesh.replay import UNSURE, judged, suggest
from tests.support.mesh_entries import all_http, by_key, intentions, permission

SEGMENTS = ("a", "ab", "b", "1", "12", "a-1", "v2", "aB", "A")


@pytest.mark.parametrize(
    ("path", "route"),
    [
        ("/", "/"),
        ("/v2/users/1234/getCart", "/v2/users/*/getCart"),
        ("/reset/ada%40example.com/c2VjcmV0", "/reset/*/*"),
        ("/shop.v1.Cart/AddItem", "/shop.v1.Cart/AddItem"),
        ("/a/b/c/d/e/f/g", "/a/b/c/d/e/**"),
        *((path, ODD) for path in ("/a/../b", "/a%2Fb", "/%61dmin", "/a;b", "*", "/" + "a" * 255)),
    ],
)
def test_path_class_keeps_words_and_drops_values(path: str, route: str) -> None:
    assert class_of(path) == route


def some_path(chance: Random, most: int, *more: str) -> str:
    return "/" + "/".join(chance.choices((*SEGMENTS, *more), k=chance.randint(0, most)))


def some_permission(chance: Random) -> Json:
    match: Json = {chance.choice(("PathExact", "PathPrefix", "PathPrefix", "PathRegex")): some_path(chance, 2)}
    match |= {"Header": [{"Name": "x", "Present": True}]} if chance.random() < 0.1 else {}
    return permission(chance.choice(("allow", "deny")), **match, Methods=["GET"] * chance.randrange(2))


@pytest.mark.slow
def test_path_class_verdict_holds_for_each_request() -> None:
    chance = Random(16)
    said = Counter[str]()
    for _ in range(150):
        others = chance.choice(("allow", "deny", [some_permission(chance)]))
        own = intentions("api", web=[some_permission(chance) for _ in range(chance.randint(1, 4))], any=others)
        policy = Policy(by_key(all_http(), own), chance.random() < 0.5)
        for _ in range(40):
            path = some_path(chance, chance.choice((2, 7)), "", "..", "%61")
            method = chance.choice(("GET", "HEAD", "PUT"))
            request = HttpRequest(method, path, {"x": ["1"] * chance.randrange(2)})
            allowed = decide_request("web", "api", request, policy.fitting("web", "api"), policy.default_allow).allowed
            route = wider(class_of(path)) if class_of(path) != ODD and chance.random() < 0.1 else class_of(path)
            found, _ = judged(policy, Flow("destination", "web", "api", method=method, route=route))
            assert found in (UNSURE, "allowed" if allowed else "denied"), (own, request, route)
            said[found] += 1
    assert min(said["allowed"], said["denied"], said[UNSURE]) > 1000


def test_suggestion_allows_observed_calls_and_nothing_denied() -> None:
    def row(source: str, decision: str = "allowed", route: str = "/a/*/b", n: int = 50) -> Json:
        named = {"Source": source, "Destination": "api", "Decision": decision, "Method": "GET", "Route": route}
        return named | {"Requests": n, "Last": "2030-01-31T00:00:00Z"}

    rows = [row("web"), row("cron", route=ODD, n=2), row("former"), row("liar", ""), row("thief", "denied")]
    (found,) = suggest(rows, Policy(by_key(all_http(), intentions("api", former="deny")), True), {})
    narrow = [permission("allow", PathPrefix="/a/", Methods=["GET"]), permission("deny", PathPrefix="/")]
    assert found["Sources"] == [
        {"Name": "cron", "Description": "RARE: WIDE, any path: 2 calls, the last on 2030-01-31", "Action": "allow"},
        {"Name": "web", "Description": "50 calls, the last on 2030-01-31", "Permissions": narrow},
        {"Name": "*", "Action": "deny"},
    ]


def test_suggested_deny_of_others_takes_no_recorded_call_from_a_list_of_allows() -> None:
    named = {"Source": "web", "Destination": "api", "Decision": "allowed", "Method": "GET"}
    rows = [named | {"Route": route, "Requests": 50, "Last": "2030-01-31T00:00:00Z"} for route in ("/a", "/b")]
    present = Policy(by_key(all_http(), intentions("api", web=[permission("allow", PathExact="/a")])), True)
    (found,) = suggest(rows, present, {})
    after = Policy(by_key(all_http(), found), True)
    flows = [Flow("destination", "web", "api", method="GET", route=route) for route in ("/a", "/b", "/c")]
    assert [judged(after, flow)[0] for flow in flows] == ["allowed", "allowed", "denied"]

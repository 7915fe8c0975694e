"""Configuration entries for tests: written by hand, or drawn by chance."""

from random import Random
from typing import Any

from rostra.acl.permission import HttpRequest
from rostra.mesh.entries import EntryKey, decode, key_of
from rostra.mesh.fields import Json

SERVICES = ("a", "b", "c", "d")
PATHS = ("/", "/x", "/x/", "/X", "/x/y", "/z")
PATTERNS = ("/x/.*", "/[xz]q?", "/x(/y)?", ".*q", "^/x/y$", "/[^x]", "/z/")
#: Tests of the header `x-role`, and its values. test_traffic_policy.py covers repeated headers.
ROLE_TESTS: tuple[Json, ...] = (
    {"Present": True},
    {"Regex": "a+b?"},
    *(
        {way: "a", "IgnoreCase": any_case}
        for way in ("Exact", "Prefix", "Suffix", "Contains")
        for any_case in (False, True)
    ),
)
ROLES = ("", "a", "A", "ab", "ba", "bAb", "b,a", "a, b", "b ,\tA", "b,")


def entry(kind: str, name: str, **fields: Any) -> Json:
    """A valid one, decoded."""
    found, faults = decode({"Kind": kind, "Name": name, **fields})
    assert not faults, faults
    return found


def by_key(*entries: Json) -> dict[EntryKey, Json]:
    return {key_of(one): one for one in entries}


def all_http() -> Json:
    return entry("proxy-defaults", "global", Config={"protocol": "http"})


def intentions(destination: str, **sources: Any) -> Json:
    """Each source with its action, or with its permissions; `any` is `*`."""
    given = [
        {"Name": name.replace("any", "*"), "Action" if isinstance(what, str) else "Permissions": what}
        for name, what in sources.items()
    ]
    return entry("service-intentions", destination, Sources=sorted(given, key=lambda one: one["Name"]))


def permission(action: str, **http: Any) -> Json:
    return {"Action": action, "HTTP": http}


def some_intentions(chance: Random) -> dict[EntryKey, Json]:
    """Among the first three SERVICES, of which some speak HTTP."""

    def action() -> str:
        return chance.choice(("allow", "deny"))

    def one() -> Json:
        way = chance.choice(3 * ("PathExact", "PathPrefix") + ("PathRegex",))
        http: Json = {way: chance.choice(PATTERNS if way == "PathRegex" else PATHS)}
        if chance.random() < 0.25:  # a plan is exact only without headers and patterns, so most have neither
            test = {"Name": "X-Role", "Invert": chance.random() < 0.3} | chance.choice(ROLE_TESTS)
            http = chance.choice((http, {})) | {"Header": test}
        return permission(action(), **http, Methods=chance.sample(("GET", "HEAD", "PUT"), chance.randrange(3)))

    found = [entry("service-defaults", name, Protocol="http") for name in SERVICES if chance.random() < 0.7]
    for destination in chance.sample((*SERVICES[:3], "*"), chance.randrange(5)):
        sources = {
            name: action()
            if destination == "*" or chance.random() < 0.5
            else [one() for _ in range(chance.randint(1, 3))]
            for name in chance.sample((*SERVICES[:3], "any"), chance.randint(1, 3))
        }
        found.append(intentions(chance.choice((str.lower, str.upper))(destination), **sources))
    return by_key(*found)


def some_request(chance: Random) -> HttpRequest:
    headers = {"x-role": [chance.choice(ROLES)]} if chance.random() < 0.8 else {}
    path = chance.choice(PATHS) + chance.choice(("", "q"))
    path = chance.choice((path, path, path.upper(), path.removesuffix("/") + "/"))
    return HttpRequest(chance.choice(("GET", "HEAD", "PUT", "POST")), path, headers)


def some_routing(chance: Random) -> Json:
    """An entry that is valid by itself, and often does not fit to others."""
    name, *others = chance.sample(SERVICES, 3)

    def to(service: str) -> Json:
        return {"Service": service, "ServiceSubset": chance.choice(("", "", "v1"))}

    subsets: Json = {"Subsets": {"v1": {}}, "DefaultSubset": chance.choice(("", "v1"))}
    splits = [to(service) | {"Weight": 50} for service in chance.sample(SERVICES, 2)]
    choices: list[tuple[str, Json]] = [
        ("service-defaults", {"Protocol": chance.choice(("tcp", "http", "http", ""))}),
        ("service-resolver", subsets),
        ("service-resolver", subsets | {"Failover": {"*": to(others[0])}}),
        ("service-resolver", {"Redirect": to(others[0])}),
        ("service-splitter", {"Splits": splits}),
        ("service-router", {"Routes": [{"Destination": to(other)} for other in others]}),
    ]
    kind, fields = chance.choice(choices)
    return entry(kind, name, **fields) if chance.random() < 0.85 else all_http()

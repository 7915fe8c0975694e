"""After one ordinary mistake, a policy or an entry is refused, or allows no more than the valid input did."""

import copy
import json
from collections import Counter
from itertools import product
from random import Random

import pytest

from rostra.acl.lost_restrictions import lost_restrictions
from rostra.acl.permission import HttpRequest, decide_request
from rostra.acl.policy_authorizer import PolicyAuthorizer
from rostra.acl.rules import NAMED, SINGLE, BadRule, read_rules
from rostra.agent.entries.validation import errors_of_new_write, read_entry
from rostra.mesh.kinds.extensions import extensions_in
from rostra.mesh.kinds.intentions import intentions_of
from rostra.runtime.parsing.hcl import SyntaxProblem, parse_entries
from rostra.server.node.policies import grants_in

SEEDS = range(4)
CASES_PER_SEED = 120
LEVELS = ("read", "write", "deny")
NAMES = ("web", "web-1", "db")
KEYS = ("app/x", "app/secret/pw", "db/x")
FOLDERS = ("", "app/", "app/secret/", "db/")
PATHS = ("/", "/admin", "/admin/users", "/public")


def misspelt(chance: Random, word: str) -> str:
    at = chance.randrange(len(word) - 1)
    dropped = word[:at] + word[at + 1 :]
    doubled = word[: at + 1] + word[at:]
    swapped = word[:at] + word[at + 1] + word[at] + word[at + 2 :]
    return chance.choice((dropped, doubled, swapped, word + "s"))


def misshapen(chance: Random, name: str, other: str) -> str:
    return chance.choice((f"{name},{other}", f"{name}, {other}", repr([name]), f"{name} ", f"{name}*"))


# -- policies ---------------------------------------------------------------------------------------------------------


def valid_policy(chance: Random) -> list[list]:
    """Return rules as [keyword, name or None, fields or level]. They overlap, because they have few resources."""
    rules = {(name, None): chance.choice(LEVELS) for name in chance.sample(SINGLE, 2)}
    for resource in chance.choices(("key", "service", chance.choice(NAMED)), k=6):
        is_prefix = chance.random() < 0.7
        names = {("key", True): FOLDERS, ("key", False): KEYS}.get((resource, is_prefix), NAMES + ("",) * is_prefix)
        fields = {"policy": chance.choice(LEVELS)}
        if resource == "service" and chance.random() < 0.5:
            fields["intentions"] = chance.choice(LEVELS)
        rules[resource + "_prefix" * is_prefix, chance.choice(names)] = fields
    return [[*key, value] for key, value in rules.items()]


def damage_policy(chance: Random, rules: list[list]) -> None:
    rule = chance.choice(rules)
    keyword, name, value = rule
    mistakes = [[misspelt(chance, keyword), name, value]]
    if name is None:
        mistakes += [[keyword, name, misspelt(chance, value)], [keyword, name, value.upper()]]
    else:
        field = chance.choice([*value])
        renamed = {misspelt(chance, key) if key == field else key: level for key, level in value.items()}
        mistakes += [[keyword, name, renamed], [keyword, name, value | {field: [value[field]]}]]
        if keyword.startswith("key"):  # a comma can be part of a key
            forms = (f"{name}*", f"/{name}", f"{name} ", repr([name or "db/"]))
            mistakes += [[keyword, chance.choice(forms[: 4 if name else 3]), value]] * 2
        elif name:
            mistakes += [[keyword, misshapen(chance, name, "db"), value]] * 2
        if keyword.endswith("_prefix") and name[-1:] in ("", "/"):
            mistakes.append([keyword.removesuffix("_prefix"), name, value])
        if not name and len(value) == 1:
            mistakes.append([keyword, None, value["policy"]])
    rule[:] = chance.choice(mistakes)


def as_hcl(rules: list[list]) -> str:
    def line(keyword, name, value):
        if name is None:
            return f'{keyword} = "{value}"'
        return f"{keyword} {json.dumps(name)} {{ {' '.join(f'{k} = {json.dumps(v)}' for k, v in value.items())} }}"

    return "\n".join(line(*rule) for rule in rules)


def as_json(rules: list[list]) -> str:
    members = (f'"{keyword}": {json.dumps(value if name is None else {name: value})}' for keyword, name, value in rules)
    return "{" + ", ".join(members) + "}"


def is_refused(text: str) -> bool:
    try:
        return bool(lost_restrictions(read_rules(parse_entries(text).entries)))
    except BadRule, SyntaxProblem:
        return True


def permissions_of(text: str) -> set[tuple]:
    policy = PolicyAuthorizer(grants_in(text))
    asked = [*product((*NAMED, "intention"), (*NAMES, *KEYS, "other")), *product(SINGLE, [""])]
    return {(verb, *one) for one in asked for verb in ("read", "write") if policy.may(verb, *one)}


@pytest.mark.parametrize("seed", SEEDS)
def test_damaged_policy_is_refused_or_allows_no_more(seed):
    chance = Random(seed)
    outcomes = Counter()
    for _ in range(CASES_PER_SEED):
        rules = valid_policy(chance)
        render = chance.choice((as_hcl, as_json))
        valid = render(rules)
        assert read_rules(parse_entries(valid).entries).remarks == (), valid
        damage_policy(chance, rules)
        damaged = render(rules)
        outcomes[refused := is_refused(damaged)] += 1
        assert refused or permissions_of(damaged) <= permissions_of(valid), f"{valid}\nbecame\n{damaged}"
    assert min(outcomes[True], outcomes[False]) > CASES_PER_SEED / 10


# -- entries ----------------------------------------------------------------------------------------------------------


def valid_intentions(chance: Random) -> dict:
    def source(name: str) -> dict:
        if chance.random() < 0.6:
            return {"Name": name, "Action": chance.choice(("allow", "deny"))}
        paths = sorted(chance.sample(PATHS, 2), reverse=True)  # the narrower one first
        matches = ({chance.choice(("PathPrefix", "PathExact")): path} for path in paths)
        matches = (one | {"Methods": ["GET"]} if chance.random() < 0.3 else one for one in matches)
        return {"Name": name, "Permissions": [{"Action": chance.choice(("allow", "deny")), "HTTP": m} for m in matches]}

    return {"Kind": "service-intentions", "Name": "db", "Sources": [*map(source, chance.sample((*NAMES, "*"), 3))]}


def valid_protection(chance: Random) -> dict:
    service = {chance.choice(("GrpcService", "HttpService")): {"Target": {"URI": "localhost:9191"}}}
    extension = {"Name": "builtin/ext-authz", "Required": chance.random() < 0.5, "Arguments": {"Config": service}}
    listener = {"Port": 443, "Services": [{"Name": "db"}]}
    linked = {"Name": "db", "CAFile": "/ca.pem", "SNI": "db.example"}
    return chance.choice(
        (
            {"Kind": "service-defaults", "Name": "db", "EnvoyExtensions": [extension]},
            {"Kind": "proxy-defaults", "Name": "global", "EnvoyExtensions": [extension]},
            {"Kind": "terminating-gateway", "Name": "exit", "Services": [linked]},
            {
                "Kind": "ingress-gateway",
                "Name": "in",
                "TLS": {"Enabled": True, "TLSMinVersion": "TLSv1_3"},
                "Listeners": [listener],
            },
        )
    )


def fields_in(value):
    """Yield each (object, key) that is nested in a value."""
    for key, inner in value.items() if isinstance(value, dict) else enumerate(value):
        if isinstance(value, dict):
            yield value, key
        if isinstance(inner, dict | list):
            yield from fields_in(inner)


def damaged_entry(chance: Random, valid: dict) -> dict:
    given = copy.deepcopy(valid)
    holder, key = chance.choice([*fields_in(given)])
    value = holder[key]
    mistakes = [{misspelt(chance, key): value}]
    if isinstance(value, str):
        mistakes.append({key: [value, "web"]})
    if key in ("Kind", "Action") or value == "builtin/ext-authz":
        mistakes.append({key: misspelt(chance, value)})
    elif key == "Name" and valid["Kind"] == "service-intentions":
        mistakes += [{key: misshapen(chance, value, "db")}] * 4
    elif key.startswith("Path"):
        mistakes += [{key: value + ending} for ending in ("*", "?a=1", " ", ",/public")]
    elif key in ("CAFile", "Enabled"):
        mistakes += [{}, {key: ""}]  # an undefined variable
    del holder[key]
    holder |= chance.choice(mistakes)
    return given


def accepted(given: dict) -> dict | None:
    entry, errors = read_entry(given, [])
    return None if errors or errors_of_new_write(entry) else entry


def allowed_requests(entry: dict) -> set[tuple]:
    intentions = intentions_of(entry)
    calls = product((*NAMES, "other"), ("GET", "POST"), PATHS, (False, True))
    return {
        (source, method, path, default)
        for source, method, path, default in calls
        if decide_request(source, "db", HttpRequest(method, path), intentions, default).allowed
    }


def protections_of(entry: dict) -> tuple:
    has_ca = ["CAFile" in one for one in entry.get("Services", ())]
    return [one.authorizer for one in extensions_in([entry])], has_ca, entry.get("TLS")


@pytest.mark.parametrize("seed", SEEDS)
def test_damaged_intentions_are_refused_or_allow_no_more(seed):
    chance = Random(seed)
    compared = 0
    for _ in range(CASES_PER_SEED):
        valid = accepted(given := valid_intentions(chance))
        assert valid, given
        if damaged := accepted(damaged_entry(chance, given)):
            compared += 1
            assert allowed_requests(damaged) <= allowed_requests(valid), f"{valid}\nbecame\n{damaged}"
    assert compared


@pytest.mark.parametrize("seed", SEEDS)
def test_damaged_protection_is_refused_or_still_applies(seed):
    chance = Random(seed)
    for _ in range(CASES_PER_SEED):
        valid = accepted(given := valid_protection(chance))
        assert valid, given
        damaged = accepted(damaged_entry(chance, given))
        assert damaged is None or protections_of(damaged) == protections_of(valid), f"{valid}\nbecame\n{damaged}"

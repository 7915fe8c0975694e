"""Inventories with one ordinary mistake, and denies of other writers, against a real agent with ACLs.

The tests run the collection's checks and the code of the module `rostra_content` in this process.
"""

import copy
import itertools
import json
import random
from types import SimpleNamespace

import pytest

from rostra.acl.intention import Origin, decide
from rostra.acl.permission import HttpIntention
from tests.support.ansible import IS_HERE, plugin
from tests.support.lab.content import HOST, module
from tests.support.processes import eventually

__all__ = ["module"]
pytestmark = [pytest.mark.lab, pytest.mark.skipif(not IS_HERE, reason="no ansible-playbook: `make lab` installs it")]

MANAGEMENT = "11111111-2222-3333-4444-555555555555"
ACLS = f"""-hcl=acl {{ enabled = true default_policy = "deny"
 tokens {{ initial_management = "{MANAGEMENT}" agent = "{MANAGEMENT}" }} }}"""
SERVERS = ["s1", "s2", "s3"]
NOTHING = {
    **{f"rostra_{name}": [] for name in ("intentions", "peer_intentions", "config_entries")},
    **{f"rostra_{name}": {} for name in ("policies", "kv", "exports")},
}
#: Templates as Ansible evaluates them if their input is missing.
TEMPLATES = {"{{ query('fileglob', 'mesh/*.json') }}": [], "{{ of_missing_file | default({}) }}": {}}


@pytest.fixture(scope="module")
def agent(module_processes):
    found = module_processes.agent("closed", "-dev", ACLS)
    eventually("its token works", lambda: found.api.get(f"/v1/catalog/nodes?token={MANAGEMENT}").json(), 15)
    return found


@pytest.fixture
def api(agent, module):
    found = module.Api(agent.api.address, MANAGEMENT)
    yield found
    for entry in found.ask("GET", ["config", "service-intentions"]):
        found.ask("DELETE", ["config", "service-intentions", entry["Name"]])
    run_site(module, found, NOTHING)


def run_site(module, api, given, servers=SERVERS):
    """Do what `site` does with these variables, on these servers. Return the change, or None if it is refused."""

    def render(value):
        return TEMPLATES.get(value, value) if isinstance(value, str) else value

    def variables_of(host):
        own = {"inventory_hostname_short": host, "ansible_host": f"127.0.0.{host[1]}"}
        return plugin("plugin_utils.variables").Variables({"rostra_wheelhouse": "r-1.2.3", **own, **given}, render)

    inventory = plugin("plugin_utils.model").Inventory({"rostra_servers": SERVERS}, variables_of, "/project")
    models = {host: plugin("plugin_utils.rules").checked_model(inventory.node(host)) for host in servers}
    fleet = plugin("plugin_utils.fleet").Fleet(inventory, models, "content")
    writer = inventory.node(fleet.check()["writers"][""])
    if fleet.problems.lines():
        return None
    content = plugin("plugin_utils.content").wanted_objects(writer.variables, is_secondary=False)
    try:
        change = module.Change(HOST, api, json.loads(json.dumps(content)))
        change.write()
    except module.Refused, module.Undefined:
        return None
    return change


def state_of(api):
    """Return the allowed calls, and the names of all objects."""
    listed = api.ask("GET", ["connect", "intentions"])
    rules = [
        HttpIntention(one["SourceName"], one["DestinationName"], one["Action"], peer=one.get("SourcePeer") or "")
        for one in listed
    ]
    origins = (Origin(), Origin("shop", is_peer=True, is_exported=True))
    calls = itertools.product("abc", "xyzw", origins)
    allowed = {(*call, origin.site) for *call, origin in calls if decide(*call, rules, False, origin).allowed}
    entries = [
        entry for kind in ("service-defaults", "exported-services") for entry in api.ask("GET", ["config", kind])
    ]
    objects = {
        *(f"{one.peer}/{one.source} => {one.destination}" for one in rules),
        *(f"{entry['Kind']}/{entry['Name']}" for entry in entries),
        *(f"policy {one['Name']}" for one in api.ask("GET", ["acl", "policies"])),
        *(f"key {key}" for key in api.ask("GET", ["kv", ""], query={"keys": "true"}) or ()),
    }
    return allowed, objects


def valid_inventory(chance):
    """Return variables that all have objects. Each destination has a deny, which a wider allow needs."""

    def rules(site=""):
        return [(f"{site}*", "allow"), (site + chance.choice("ab"), "deny"), (f"{site}c", chance.choice(actions))]

    actions = ["allow", "deny"]
    in_entry, *others = chance.sample("xyz", 3)
    sources = [{"Name": source, "Action": action} for source, action in rules()]
    return {
        "rostra_intentions": [
            {"source": source, "destination": name, "action": action} for name in others for source, action in rules()
        ],
        "rostra_peer_intentions": [
            {"source": source, "destination": "w", "action": action} for source, action in rules("peer:shop/")
        ],
        "rostra_config_entries": [
            {"Kind": "service-intentions", "Name": in_entry, "Sources": sources},
            {"Kind": "service-defaults", "Name": chance.choice("xyz"), "Protocol": "tcp"},
        ],
        "rostra_policies": {name: 'key "a" { policy = "read" }' for name in chance.sample("pqr", 2)},
        "rostra_kv": {f"app/{name}": "1" for name in chance.sample("klm", 2)},
        "rostra_exports": {chance.choice("xw"): ["shop"]},
    }


def misspelt(word, chance):
    at = chance.randrange(len(word))
    return chance.choice([word[:at] + word[at + 1 :], f"{word}s", word[:at] + "q" + word[at:]])


def items_with_fields(given):
    entries = given["rostra_config_entries"]
    return [*given["rostra_intentions"], *given["rostra_peer_intentions"], *entries, *entries[0]["Sources"]]


def misspell_variable(given, chance):
    name = chance.choice(sorted(given))
    given[chance.choice([misspelt(name, chance), "rostra_objects"])] = given.pop(name)


def lose_variables(given, chance):
    for name in chance.sample(sorted(given), chance.choice([1, len(given)])):
        del given[name]


def lose_value(given, chance):
    given[chance.choice(sorted(given))] = chance.choice([None, "", [None], *TEMPLATES])


def misspell_key(given, chance):
    item = chance.choice(items_with_fields(given))
    key = chance.choice(sorted(item))
    item[misspelt(key, chance)] = item.pop(key)


def lose_value_of_key(given, chance):
    item = chance.choice(items_with_fields(given))
    item[chance.choice(sorted(item.keys() - {"Protocol"}))] = chance.choice([None, "", []])


def write_list_for_name(given, chance):
    deny = chance.choice([item for item in items_with_fields(given) if "deny" in item.values()])
    key = "Name" if "Name" in deny else chance.choice(["source", "destination"])
    other = deny[key][:-1] + "other"
    deny[key] = chance.choice([[deny[key], other], *(f"{deny[key]}{sign}{other}" for sign in (",", ", ", " ", "|"))])


def stopping_after(count, api, module):
    """Return an API whose server stops after this many writes."""
    writes = itertools.count()

    def ask(method, *arguments, **options):
        if method != "GET" and next(writes) >= count:
            raise module.Refused(0, "connection refused")
        return api.ask(method, *arguments, **options)

    return SimpleNamespace(ask=ask, address=api.address, token=api.token)


@pytest.mark.parametrize(
    "mistake",
    [misspell_variable, lose_variables, lose_value, misspell_key, lose_value_of_key, write_list_for_name, None],
    ids=lambda mistake: mistake.__name__ if mistake else "stop_server",
)
def test_inventory_with_one_mistake_is_refused_or_allows_and_deletes_no_more(module, api, mistake):
    chance = random.Random(mistake.__name__ if mistake else "")
    assert run_site(module, api, valid_inventory(chance))
    for _round in range(12):
        allowed_before, objects_before = state_of(api)
        valid = valid_inventory(chance)
        damaged = copy.deepcopy(valid)

        if mistake:
            mistake(damaged, chance)
            change = run_site(module, api, damaged)
        else:
            change = run_site(module, stopping_after(chance.randrange(12), api, module), valid, SERVERS[1:])

        allowed, objects = state_of(api)
        assert change or not mistake or (allowed, objects) == (allowed_before, objects_before), damaged
        assert run_site(module, api, valid), valid
        allowed_if_valid, objects_if_valid = state_of(api)
        assert allowed <= allowed_if_valid | allowed_before, damaged
        assert objects >= objects_if_valid & objects_before, damaged


def test_explicitly_empty_variables_delete_their_objects_and_may_then_be_removed(module, api):
    bare = state_of(api)
    run_site(module, api, valid_inventory(random.Random(0)))
    assert run_site(module, api, {}) is None

    assert run_site(module, api, NOTHING)

    assert state_of(api) == bare
    assert run_site(module, api, {}).diffs == []


def as_intentions(rules):
    items = [{"source": source, "destination": name, "action": action} for source, name, action in rules]
    of_peers = [item for item in items if item["source"].startswith("peer:")]
    return {"rostra_intentions": [item for item in items if item not in of_peers], "rostra_peer_intentions": of_peers}


def as_entries(rules):
    """Return the local rules as entries. Those of peers stay in their variable."""
    given = as_intentions(rules)
    sources = {}
    for item in given["rostra_intentions"]:
        sources.setdefault(item["destination"], []).append({"Name": item["source"], "Action": item["action"]})
    entries = [{"Kind": "service-intentions", "Name": name, "Sources": items} for name, items in sources.items()]
    return given | {"rostra_intentions": [], "rostra_config_entries": entries}


def deny_by_hand(api, source, destination):
    query = {"source": source, "destination": destination}
    api.ask("PUT", ["connect", "intentions", "exact"], {"Action": "deny"}, query=query)


@pytest.mark.parametrize("form", [as_intentions, as_entries])
@pytest.mark.parametrize(
    ("before", "deny", "after"),
    [
        ([("a", "x", "allow")], ("a", "x"), [("a", "x", "allow")]),
        ([("a", "x", "allow")], ("a", "X"), [("a", "x", "allow")]),
        ([], ("a", "x"), [("a", "x", "allow")]),
        ([], ("*", "x"), [("a", "x", "allow")]),
        ([], ("a", "*"), [("*", "x", "allow")]),
        ([("a", "x", "deny")], ("a", "*"), [("a", "x", "allow")]),
        ([("peer:shop/a", "x", "allow")], ("peer:shop/a", "x"), [("peer:shop/a", "x", "allow")]),
        ([("peer:shop/*", "x", "allow")], ("peer:shop/a", "x"), [("peer:shop/*", "x", "allow")]),
        ([], ("*", "x"), [("peer:shop/a", "x", "allow")]),
        ([], ("peer:shop/*", "*"), [("peer:shop/a", "x", "allow")]),
    ],
)
def test_deny_of_another_writer_is_kept_and_named_and_the_rest_is_written(module, api, form, before, deny, after):
    run_site(module, api, NOTHING | form(before))
    deny_by_hand(api, *deny)

    change = run_site(module, api, NOTHING | form([*after, ("b", "y", "allow")]))

    assert [call for call in state_of(api)[0] if call[0] == "a"] == []
    assert ("b", "y", "") in state_of(api)[0]
    assert any(" => ".join(deny).lower() in message.lower() for message in change.kept)


@pytest.mark.parametrize("forms", list(itertools.product([as_intentions, as_entries], repeat=2)))
@pytest.mark.parametrize("source", ["a", "peer:shop/a"])
def test_owner_ends_its_own_deny(module, api, forms, source):
    wide = [(source[:-1] + "*", "x", "allow"), ("b", "x", "allow")]
    for successor in ([], [(source, "x", "allow")]):
        denying = NOTHING | forms[0]([*wide, (source, "x", "deny")])
        assert run_site(module, api, denying).kept == []
        assert run_site(module, api, denying).diffs == []

        change = run_site(module, api, NOTHING | forms[1]([*wide, *successor]))

        assert change.kept == []
        assert ("a", "x", "shop" if "/" in source else "") in state_of(api)[0]


@pytest.mark.parametrize("deny", [("*", "*"), ("*", "x"), ("b", "z")])
def test_deny_that_the_inventory_does_not_newly_contradict_fails_no_run(module, api, deny):
    run_site(module, api, as_intentions([("a", "x", "allow")]))
    deny_by_hand(api, *deny)

    change = run_site(module, api, as_intentions([("a", "x", "allow"), ("a", "y", "allow")]))

    assert change.kept == []
    assert state_of(api)[0] == {("a", "x", ""), ("a", "y", "")}


def test_deny_between_the_comparison_and_the_write_of_an_entry_stays(module, api):
    run_site(module, api, as_entries([("a", "x", "allow")]))

    def ask(method, path, *arguments, **options):
        if path == ["connect", "intentions"]:
            deny_by_hand(api, "a", "x")
        return api.ask(method, path, *arguments, **options)

    racing = SimpleNamespace(ask=ask, address=api.address, token=api.token)
    assert run_site(module, racing, as_entries([("a", "x", "allow"), ("b", "x", "allow")])) is None
    assert state_of(api)[0] == set()

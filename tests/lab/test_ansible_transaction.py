"""Random changes of the inventory against a real agent: a caller with the same result before and after sees no other.

The test runs the code of the module `rostra_content` in this process, and reads the cluster after each of its writes.
"""

import itertools
import random
from types import SimpleNamespace

import pytest

from rostra.acl.intention import Origin, decide
from rostra.acl.permission import HttpIntention
from tests.support.ansible import IS_HERE
from tests.support.lab.content import HOST, module

__all__ = ["module"]

pytestmark = [pytest.mark.lab, pytest.mark.skipif(not IS_HERE, reason="no ansible-playbook: `make lab` installs it")]

OWNER = "play"
SOURCES = ("a", "b", "*")
DESTINATIONS = ("x", "y", "*")
#: Another writer's intention, which every change must keep.
FOREIGN = {"source": "foreign", "destination": "z"}


@pytest.fixture(scope="module")
def agent(module_processes):
    found = module_processes.dev()
    found.api.done("/v1/connect/intentions/exact?source=foreign&destination=z", {"Action": "deny"})
    return found


def random_content(chance, cluster):
    def some(sources, destinations):
        pairs = [pair for pair in itertools.product(sources, destinations) if chance.random() < 0.4]
        about = {"description": "", "state": "present"}
        return [{"source": s, "destination": d, "action": chance.choice(["allow", "deny"]), **about} for s, d in pairs]

    intentions = some(SOURCES, DESTINATIONS) + some(SOURCES, ["z"])
    if cluster == "too large":
        return {"owner": OWNER, "intentions": intentions}
    moved = {one["destination"] for one in intentions if one["destination"] != "z" and chance.random() < 0.2}
    if cluster != "primary":
        moved = set()  # a secondary writes no entries but its exports
    entries = [
        {
            "Kind": "service-intentions",
            "Name": name,
            "Sources": [
                {"Name": one["source"], "Action": one["action"]} for one in intentions if one["destination"] == name
            ],
        }
        for name in sorted(moved)
    ]
    exported = [{"Name": name, "Consumers": [{"Peer": "shop"}]} for name in DESTINATIONS if chance.random() < 0.4]
    return {
        "owner": OWNER,
        "intentions": [one for one in intentions if one["destination"] not in moved],
        "config_entries": entries,
        "destinations_of_entries": sorted(moved),
        "peer_intentions": some(["peer:shop/a", "peer:shop/*"], sorted({*DESTINATIONS} - moved)),
        "exports": [{"Kind": "exported-services", "Name": "default", "Services": exported}] if exported else [],
    }


def results(rules, exported):
    """Return whether each caller is allowed, under either default policy."""
    found = {}
    for source, destination, default in itertools.product("abc", "xyzw", (True, False)):
        peer = Origin("shop", is_peer=True, is_exported=bool({destination, "*"} & exported))
        for origin in (Origin(), peer):
            found[origin.site, source, destination, default] = decide(
                source, destination, rules, default, origin
            ).allowed
    return found


def results_in(api):
    rules = [
        HttpIntention(one["SourceName"], one["DestinationName"], one["Action"], peer=one.get("SourcePeer") or "")
        for one in api.ask("GET", ["connect", "intentions"])
    ]
    exports = api.ask("GET", ["config", "exported-services", "default"]) or {}
    return results(rules, {one["Name"] for one in exports.get("Services", ())})


def results_of(content):
    rules = [HttpIntention(*FOREIGN.values(), "deny")]
    for one in content["intentions"] + content.get("peer_intentions", []):
        site, _slash, source = one["source"].removeprefix("peer:").rpartition("/")
        rules.append(HttpIntention(source, one["destination"], one["action"], peer=site))
    for entry in content.get("config_entries", ()):
        rules += [HttpIntention(source["Name"], entry["Name"], source["Action"]) for source in entry["Sources"]]
    return results(rules, {one["Name"] for entry in content.get("exports", ()) for one in entry["Services"]})


@pytest.mark.parametrize("cluster", ["primary", "secondary's order", "too large"])
def test_caller_with_the_same_result_under_both_inventories_never_sees_another(agent, module, cluster, monkeypatch):
    if cluster == "too large":  # for one transaction, so each intention is written singly
        monkeypatch.setitem(module.write_together.__globals__, "_BODY_CHARS_MAX", 0)
    plain = module.Api(agent.api.address)
    seen = []

    def ask(method, path, *arguments, **options):
        response = plain.ask(method, path, *arguments, **options)
        if method != "GET":
            seen.append(results_in(plain))
        return response

    watched = SimpleNamespace(ask=ask, address=plain.address, token="")
    chance = random.Random(cluster)
    nothing = {name: [] for name in ("intentions", "peer_intentions", "config_entries", "exports")}
    module.Change(HOST, plain, {"owner": OWNER, **nothing}).write()
    for _round in range(30):
        content = random_content(chance, cluster)
        content["is_secondary"] = cluster == "secondary's order"
        before = results_in(plain)
        after = results_of(content)
        seen.clear()

        module.Change(HOST, watched, content).write()

        assert results_in(plain) == after
        for state in seen:
            assert [call for call in state if before[call] == after[call] != state[call]] == [], content
            assert state == after or cluster != "primary"
        assert module.Change(HOST, plain, content).diffs == []
    assert plain.ask("GET", ["connect", "intentions", "exact"], query=FOREIGN)["Action"] == "deny"

"""A service of one site never gets the permissions of a service with the same name at another, at either proxy."""

import random
import re
from itertools import product
from typing import Any

import pytest

from rostra.acl.intention import precedence
from rostra.acl.permission import HttpIntention, HttpRequest, decide_request
from rostra.agent.proxies.xds import protos
from rostra.agent.proxies.xds.authorization import rbac
from rostra.agent.proxies.xds.authorization.rules import FILTER
from rostra.agent.proxies.xds.filters import limits
from rostra.agent.proxies.xds.listeners import terminating
from rostra.agent.proxies.xds.shapes import LISTENERS, Compiled, Own
from rostra.agent.proxies.xds.traffic import Inbound, Linked
from rostra.connect_proxy import inbound as builtin
from rostra.connect_proxy.snapshot import Address, Leaf, ProxySnapshot, Rule
from rostra.mesh.plan import Policy, plan
from tests.support.mesh_certs import service_uri
from tests.support.site_certs import OURS, SITES

METHODS = ("GET", "PUT")
#: The URI of `web` at each site, by the name of its link. "gone" is not linked.
WEB = {site.name: service_uri("web", site.trust_domain, site.datacenter) for site in SITES}
WEB |= {"": service_uri("web", OURS.trust_domain), "gone": service_uri("web", "gone.consul")}


def drawn(chance: random.Random) -> list[HttpIntention]:
    found = []
    for peer, source, destination in product(WEB, ("web", "api", "*"), ("db", "*")):
        if chance.random() < 0.3:
            one = HttpIntention(source, destination, chance.choice(("allow", "allow", "deny")), peer=peer)
            if destination == "db" and chance.random() < 0.4:
                permission = {
                    "Action": chance.choice(("allow", "deny")),
                    "HTTP": {"Methods": (chance.choice(METHODS),)},
                }
                one = one._replace(action="deny", permissions=(permission,))
            found.append(one)
    return found


def holds(rule: dict[str, Any], uri: str, method: str) -> bool:
    """Evaluate an RBAC principal or permission as Envoy does."""
    ((kind, value),) = rule.items()
    match kind:
        case "any":
            return True
        case "not_id" | "not_rule":
            return not holds(value, uri, method)
        case "and_ids" | "and_rules" | "or_ids" | "or_rules":
            (parts,) = value.values()
            return (all if kind.startswith("and") else any)(holds(one, uri, method) for one in parts)
        case "authenticated":
            return uri.endswith(value["principal_name"]["suffix"])
        case "custom":
            matcher = value["typed_config"]["san_matcher"]["matcher"]
            return uri.startswith(matcher["prefix"]) if "prefix" in matcher else fits(matcher, uri)
    assert value["name"] == ":method"
    return fits(value["string_match"], method)


def fits(matcher: dict[str, Any], text: str) -> bool:
    return (
        bool(re.fullmatch(matcher["safe_regex"]["regex"].replace(r"\C", "."), text))
        if "safe_regex" in matcher
        else matcher["exact"] == text
    )


def passes(rules: dict[str, Any], uri: str, method: str = "") -> bool:
    policies = rules["policies"].values()
    return not any(all(holds(one[part][0], uri, method) for part in ("principals", "permissions")) for one in policies)


def decisions(intentions: list[HttpIntention], default_allow: bool, exported: tuple[str, ...], site: str) -> list[bool]:
    """Return whether the `web` of a site may connect, GET and PUT. Assert that every evaluator agrees on that."""
    uri = WEB[site]
    own = Own("db", OURS.trust_domain, "dc1", default_allow, {}, (), "")
    rules = [
        Rule(i.source, i.action, precedence(*i[:2]), "", i.destination, 0, i.peer, i.is_local_deny) for i in intentions
    ]
    snapshot = ProxySnapshot(
        *("p", "db", OURS.trust_domain, "dc1", Leaf("c", "k"), ("r",)),
        default_allow=default_allow,
        intentions=tuple(rule for rule in rules if not rule.peer),
        peer_intentions=tuple(rule for rule in rules if rule.peer),
        sites=SITES,
        exported_to=exported,
    )
    domain = uri.split("/")[2]
    connects = builtin.decide(snapshot, "web", domain if site else "").allowed

    tcp, http = (Inbound("db", {"protocol": one}, tuple(intentions), {}, SITES, exported) for one in ("tcp", "http"))
    assert passes(rbac.of_connections(own, tcp)["typed_config"]["rules"], uri) is connects
    assert shakes_hands(own, tcp, uri) is connects

    of_requests = rbac.of_requests(Compiled(own), http)[FILTER]["rbac"]["shadow_rules"]
    requests = [passes(of_requests, uri, method) for method in METHODS]
    origin = [http.origin(domain)] if site else []
    assert requests == [
        decide_request("web", "db", HttpRequest(method), intentions, default_allow, *origin).allowed
        for method in METHODS
    ]
    assert shakes_hands(own, http, uri) or not any(requests)
    return [connects, *requests]


def shakes_hands(own: Own, inbound: Inbound, uri: str) -> bool:
    sites = (None, *rbac.admitted_sites(own, inbound))
    return any(fits(one, uri) for site in sites for one in rbac.callers(Compiled(own), inbound, site))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_only_a_peers_own_intentions_can_allow_it(seed: int) -> None:
    chance = random.Random(seed)
    allowed = 0
    for _ in range(25):
        intentions = drawn(chance)
        default_allow = chance.random() < 0.5
        exported = tuple(name for name in "pq" if chance.random() < 0.8)
        found = {site: decisions(intentions, default_allow, exported, site) for site in WEB}
        assert not any(found["gone"])
        assert found[""] == decisions([one for one in intentions if not one.peer], default_allow, (), "")
        for peer in "pq":
            alone = decisions([one for one in intentions if one.peer == peer], False, exported, peer)
            assert all(may <= own for may, own in zip(found[peer], alone))
            assert peer in exported or not any(found[peer])
            allowed += any(found[peer])
        if not any(one.peer == "dc2" for one in intentions):
            assert found["dc2"] == found[""]
        block = HttpIntention(chance.choice(("web", "*")), "*", "deny", is_local_deny=True)
        assert not any(one for site in SITES for one in decisions([*intentions, block], True, exported, site.name))
    assert allowed > 5


@pytest.mark.parametrize(
    ("site", "qualified", "unqualified", "is_allowed"),
    [
        ("p", ("web", "db", "allow"), ("*", "*", "deny"), True),
        ("p", ("*", "db", "allow"), ("*", "db", "deny"), True),
        ("p", ("*", "*", "allow"), ("*", "db", "deny"), False),
        ("p", ("*", "db", "allow"), ("web", "db", "deny"), True),
        ("dc2", ("web", "db", "allow"), ("web", "db", "deny"), True),
        ("dc2", ("*", "db", "allow"), ("web", "db", "deny"), False),
        ("dc2", ("*", "*", "deny"), ("web", "db", "allow"), False),
    ],
)
def test_qualified_intention_wins_except_over_a_more_specific_deny(site, qualified, unqualified, is_allowed) -> None:
    intentions = [HttpIntention(*qualified, peer=site), HttpIntention(*unqualified)]
    assert decisions(intentions, True, ("p",), site) == [is_allowed] * 3


def test_fault_for_a_named_source_does_not_match_a_peers_service() -> None:
    faults = {"Until": "2999-01-01T00:00:00+00:00", "Faults": [{"Sources": ["web"], "Abort": 503}]}
    inbound = Inbound("db", {}, (), {("fault-injection", "db"): faults}, SITES)
    route = next(
        limits.with_faults(
            Compiled(Own("db", "td", "dc1", True, {}, (), "")), inbound, {"match": {"prefix": "/"}}, OURS.trust_domain
        )
    )
    pattern = re.sub(r"\\[QE]", "", route["match"]["headers"][-1]["string_match"]["safe_regex"]["regex"])
    assert {site for site, uri in WEB.items() if re.fullmatch(pattern, uri)} == {"", "dc2"}


def test_plan_names_the_site_of_each_source() -> None:
    def policy(*sources: dict[str, str]) -> Policy:
        return Policy({("service-intentions", "db"): {"Name": "db", "Sources": sources}}, False)

    web = {"Name": "web", "Action": "allow"}
    any_of_p = {"Name": "*", "Peer": "p", "Action": "allow"}
    assert [str(one) for one in plan(policy(web), policy(web, any_of_p))] == ["peer:p/(any other) => db"]
    assert [str(one) for one in plan(policy(web | {"Peer": "q"}), policy(web))] == ["peer:q/web => db", "web => db"]
    assert not [*plan(policy(), policy({"Name": "peer:p/web", "Action": "allow"}))]


def test_terminating_gateway_accepts_the_server_name_of_an_admitted_peer() -> None:
    intentions = tuple(HttpIntention("web", "db", "allow", peer=peer) for peer in "pq")
    linked = Linked(Inbound("db", {}, intentions, {}, SITES, ("p",)), Leaf("c", "k"), {"Name": "db"}, {"": ()})
    compiled = Compiled(Own("edge", OURS.trust_domain, "dc1", False, {}, (), ""))
    at = Address("10.0.0.1", 8443)
    terminating.add_terminating(compiled, Inbound("edge", {}, (), {}), (at,), (linked,), (OURS.cert_pem,))
    chain = compiled.resources[LISTENERS, "default:10.0.0.1:8443"]["filter_chains"][0]
    assert chain["filter_chain_match"]["server_names"] == [
        "db.default.dc1.internal.ours.consul",
        "db.default.default.p.external.ours.consul",
    ]
    assert all(protos.encode(kind, body).data for (kind, _), body in compiled.resources.items())

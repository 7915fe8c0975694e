"""The fallbacks of rejected resources, with a stand-in for Envoy. e2e/traffic/test_rejections.py has the real one."""

import json

import pytest

from rostra.agent.proxies.xds import protos
from rostra.agent.proxies.xds.authorization import rbac
from rostra.agent.proxies.xds.authorization.rules import ALL, FILTER, all_of, negated
from rostra.agent.proxies.xds.fallback_search import Search
from rostra.agent.proxies.xds.protections import protective
from rostra.agent.proxies.xds.session import Encoded
from rostra.agent.proxies.xds.shapes import CLUSTERS, LISTENERS, ROUTES, Origin, regex, tcp_proxy
from rostra.agent.proxies.xds.upstreams import routes

NEEDS_JWT = {"typed_per_filter_config": rbac.denying([("no valid token", ALL, ALL)])}
TLS = protective(transport_socket={"name": "tls"})


class Envoy:
    """Rejects each resource with the word `bad`, and each route configuration that repeats a domain."""

    def __init__(self):
        self.applied = []
        self.trials = 0

    def answer(self, trial):
        self.trials += 1
        domains = [domain for host in trial.body.get("virtual_hosts", ()) for domain in host["domains"]]
        if "bad" in json.dumps(trial.body):
            return "bad"
        if len(domains) != len(set(domains)):
            return "duplicate domain"
        self.applied.append(trial.body)
        return ""

    def search(self, kind, wanted, previous=None, *, active=None, **more):
        previous = previous and protos.encode(kind, previous)
        search = Search((kind, "r"), protos.encode(kind, wanted), active, previous, **more)
        answer = ""
        while trial := search.next(answer):
            answer = self.answer(trial)
        return search


def forwarding(match, cluster="api", **more):
    return {"match": match, "route": {"cluster": cluster}, **more}


def table(*its, **settings):
    return {"name": "r", "virtual_hosts": [routes.host("shop", its, ["shop"]) | settings]}


def applied_routes(envoy):
    (body,) = envoy.applied
    return body["virtual_hosts"][0]["routes"]


def listener(*chains, **settings):
    return {"name": "r", "filter_chains": list(chains), **settings}


def chain(server_name, **settings):
    return {"filter_chain_match": {"server_names": [server_name]}, "filters": [tcp_proxy("a", "b")], **settings}


def test_a_thousand_routes_need_few_probes_and_only_the_result_is_applied():
    wanted = [forwarding({"prefix": f"/{i}"}, "bad" if i in (3, 700) else "api") for i in range(1000)]
    envoy = Envoy()
    search = envoy.search(ROUTES, table(*wanted), origins=[[Origin(f"rule {i}") for i in range(1000)]])
    assert [i for i, route in enumerate(applied_routes(envoy)) if route != wanted[i]] == [3, 700]
    assert [part.name for part in search.parts] == ["rule 3", "rule 700"]
    assert envoy.trials < 50

    again = Envoy()
    again.search(ROUTES, table(*wanted, forwarding({"prefix": "/"})), accepted_parts=search.accepted_parts)
    assert again.trials < 10


@pytest.mark.parametrize(("protection", "is_kept"), [({}, True), (NEEDS_JWT, False)])
def test_previous_version_of_a_rejected_route_serves_only_with_equal_protections(protection, is_kept):
    previous = forwarding({"prefix": "/"})
    envoy = Envoy()
    search = envoy.search(ROUTES, table(forwarding({"prefix": "/"}, "bad", **protection)), table(previous))
    assert (applied_routes(envoy) == [previous]) is is_kept
    assert search.parts[0].refuses is not is_kept


def test_rejected_match_is_omitted_unless_its_route_protects():
    get = {"name": ":method", "string_match": {"exact": "GET"}}
    match = regex("/admin/(bad)") | {"headers": [get, {"name": "bad", "present_match": True}]}
    envoy = Envoy()
    envoy.search(ROUTES, table(forwarding(match), forwarding(match, **NEEDS_JWT)))
    (refusal,) = applied_routes(envoy)
    assert refusal["match"] == {"prefix": "/admin/", "case_sensitive": False, "headers": [get]}
    assert refusal["direct_response"]["status"] == 503


def test_rejected_condition_of_an_allow_admits_nothing_and_the_other_allows_remain():
    good, bad = ({"url_path": {"path": regex(one)}} for one in ("/a", "/bad"))
    policies = [("batch => api: no permission fits", ALL, all_of([negated(good), negated(bad)])), ("web", ALL, good)]
    envoy = Envoy()
    search = envoy.search(ROUTES, table(typed_per_filter_config=rbac.denying(policies)))
    rules = envoy.applied[0]["virtual_hosts"][0]["typed_per_filter_config"][FILTER]["rbac"]["shadow_rules"]
    conditions = [one["permissions"] for one in rules["policies"].values()]
    assert conditions == [[all_of([negated(good), negated(negated(ALL))])], [good]]
    assert [part.name for part in search.parts] == ["the intention batch => api"]


def test_rejected_setting_of_a_host_closes_only_that_host():
    other = routes.host("www", [forwarding({"prefix": "/"})], ["www"])
    wanted = table(forwarding({"prefix": "/"}), request_headers_to_remove=["bad"])
    wanted["virtual_hosts"].append(other)
    envoy = Envoy()
    envoy.search(ROUTES, wanted)
    assert applied_routes(envoy)[0]["direct_response"]["status"] == 503
    assert envoy.applied[0]["virtual_hosts"][1] == other


def test_rejected_selector_of_a_new_filter_chain_closes_only_the_changed_chains():
    previous = listener(chain("kept", **TLS), chain("changed"))
    wanted = listener(chain("kept", **TLS), chain("changed", **TLS), chain("bad", **TLS))
    envoy = Envoy()
    envoy.search(LISTENERS, wanted, previous)
    assert envoy.applied == [listener(chain("kept", **TLS), {"filter_chain_match": {"server_names": ["changed"]}})]


@pytest.mark.parametrize(("has_protections", "closed"), [(None, []), (True, []), (False, [{"name": "r"}])])
def test_restarted_agent_closes_a_resource_only_if_envoy_has_other_protections(has_protections, closed):
    wanted = {"name": "r", "alt_stat_name": "bad", **TLS}
    protections = protos.encode(CLUSTERS, wanted).protections if has_protections else ""
    active = None if has_protections is None else Encoded("1", b"").protecting(protections)
    envoy = Envoy()
    envoy.search(CLUSTERS, wanted, active=active)
    assert envoy.applied == closed

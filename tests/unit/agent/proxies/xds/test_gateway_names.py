"""Names in gateway entries that differ as written and are the same to Envoy."""

import pytest
from msgspec.structs import replace

from rostra.agent.entries.validation import read_entry
from rostra.agent.proxies.xds.resources import Compiler
from rostra.agent.proxies.xds.shapes import LISTENERS, ROUTES
from rostra.agent.proxies.xds.traffic import Inbound, Linked, Outbound, Traffic
from rostra.mesh.chain import Options, compile_chain
from rostra.mesh.gateways import certificate_names
from rostra.wire.conventions.refused_traffic import REFUSES_SOME, Problem
from tests.support.agent.xds import AT, LEAF, SNAPSHOT, TIERS
from tests.support.mesh_entries import all_http, by_key


def ingress(*services, **more):
    """Decoded, with its errors: an earlier version may have stored what this one refuses."""
    listener = {"Port": 80, "Protocol": "http", "Services": list(services)}
    return read_entry({"Kind": "ingress-gateway", "Name": "door", "Listeners": [listener], **more})


def compiled(entry, *services):
    chains = [compile_chain(name, by_key(all_http()).get, Options("dc1", "td.consul")).chain for name in services]
    upstreams = tuple(Outbound(chain, {}, dict.fromkeys(chain["Targets"], TIERS), None) for chain in chains)
    traffic = Traffic("ingress-gateway", Inbound("door", {}, (), by_key(entry)), upstreams, binds=(AT,))
    return Compiler().compile(replace(SNAPSHOT, service="door"), traffic)


def services_by_domain(made):
    return {host["domains"][0]: host["name"] for host in made.resources[ROUTES, "80"]["virtual_hosts"]}


@pytest.mark.parametrize(("usual", "other"), [("a.test", "a.test."), ("a.test:80", "a.test:080")])
def test_two_spellings_of_a_host_are_refused_and_a_stored_entry_keeps_the_usual_one(usual, other):
    services = [{"Name": "usual", "Hosts": [usual]}, {"Name": "other", "Hosts": [other]}]
    for order in (services, services[::-1]):
        entry, faults = ingress(*order)
        (fault,) = faults
        assert f"{usual} is a host of" in str(fault)
        made = compiled(entry, "usual", "other")
        assert services_by_domain(made) == {"a.test": "usual"}
        assert made.problems == [Problem(f"port 80: other does not get the host {other}, because usual has {usual}")]


def test_one_service_may_spell_its_host_in_several_ways():
    entry, faults = ingress({"Name": "a", "Hosts": ["a.test", "a.test.", "a.test:80"]}, TLS={"Enabled": True})
    alone = compiled(ingress({"Name": "a", "Hosts": ["a.test"]}, TLS={"Enabled": True}).entry, "a")
    assert faults == []
    assert compiled(entry, "a") == alone
    assert certificate_names(entry, "dc1") == ["*.ingress.consul", "*.ingress.dc1.consul", "a.test"]


def test_a_service_with_a_colon_in_its_name_cannot_take_another_services_host():
    entry = ingress({"Name": "shop", "Hosts": ["shop.test"]}, {"Name": "shop.test:x"}).entry
    assert services_by_domain(compiled(entry, "shop", "shop.test:x"))["shop.test"] == "shop"


def test_hosts_that_differ_by_port_share_one_certificate():
    def service(name, host):
        return {"Name": name, "Hosts": [host], "TLS": {"SDS": {"ClusterName": "sds", "CertResource": f"{name}.pem"}}}

    made = compiled(ingress(service("ported", "a.test:8443"), service("plain", "a.test")).entry, "ported", "plain")
    (chain,) = made.resources[LISTENERS, f"ingress:{AT.host}:80"]["filter_chains"]
    assert chain["filter_chain_match"] == {"server_names": ["a.test"]}
    assert "plain.pem" in repr(chain)
    assert "a.test is served with the certificate of plain, not that of ported" in made.problems[0].text


def test_a_subset_whose_server_name_belongs_to_a_service_is_reported():
    def linked(name, *subsets):
        return Linked(Inbound(name, {}, (), {}), LEAF, {"Name": name}, dict.fromkeys(("", *subsets), TIERS))

    both = (linked("api", "v1"), linked("v1.api"))
    made = Compiler().compile(
        SNAPSHOT, Traffic("terminating-gateway", Inbound("api", {}, (), {}), (), both, binds=(AT,))
    )
    text = "the subset v1 of api cannot be reached: the service v1.api has the same server name"
    assert made.problems == [Problem(text, REFUSES_SOME)]

"""Two names with the same hash: DNS and a transparent proxy agree, and the first service keeps its address."""

import pytest

from rostra.mesh.virtual import virtual_address
from tests.support.mesh_entries import entry, intentions
from tests.support.processes import eventually, free_port
from tests.support.traffic import ONE_THREAD, needs_envoy, status, write

pytestmark = [pytest.mark.e2e, pytest.mark.slow, needs_envoy]
#: The first comes later in the alphabet.
FIRST = "svc-14931"
SECOND = "svc-10461"


def register(agent, name, **proxy):
    sidecar = {"Port": free_port(agent.host), "Checks": [], "Proxy": proxy}
    agent.api.done("/v1/agent/service/register", {"Name": name, "Port": 1, "Connect": {"SidecarService": sidecar}})


def with_transparent_caller(processes):
    agent = processes.dev("site", ONE_THREAD)
    register(agent, "web", Mode="transparent", TransparentProxy={"OutboundListenerPort": free_port("127.0.0.1")})
    eventually("Envoy has its configuration", lambda: (status(agent, "web")["Envoy"] or {}).get("Current"), 30)
    return agent


def routed_to(agent, address):
    """Return the filters to which the caller's proxy gives a connection to this address, as text."""
    listeners = agent.api.get("/v1/agent/connect/envoy/config/web-sidecar-proxy").json()["listeners"]
    chains = (chain for listener in listeners for chain in listener["filter_chains"])
    return "".join(str(one["filters"]) for one in chains if f"'{address}'" in str(one.get("filter_chain_match")))


def test_first_service_keeps_its_address_and_doctor_names_the_second(processes):
    agent = with_transparent_caller(processes)
    register(agent, FIRST)
    shared = virtual_address(FIRST)
    eventually("the first is reached", lambda: FIRST in routed_to(agent, shared), 30)
    assert "virtual IP" not in agent.rostra("doctor").out

    register(agent, SECOND)
    (spare,) = eventually("DNS has the second", lambda: agent.dig(f"{SECOND}.virtual.consul"))
    assert virtual_address(SECOND) == shared != spare
    eventually("the second is reached", lambda: SECOND in routed_to(agent, spare), 30)
    assert agent.dig(f"{FIRST}.virtual.consul") == [shared]
    assert FIRST in routed_to(agent, shared)
    assert f"{SECOND} has the virtual IP {spare}, because {FIRST} has {shared}" in agent.rostra("doctor").out


def test_denied_destination_without_a_gateway_does_not_pass_through(processes):
    agent = with_transparent_caller(processes)
    addresses = {"denied": "192.0.2.1", "open": "192.0.2.2"}
    destinations = (
        entry("service-defaults", name, Destination={"Addresses": [address], "Port": 443})
        for name, address in addresses.items()
    )
    write(agent, *destinations, intentions("denied", web="deny"))
    eventually("the mesh gets its calls", lambda: "denied" in routed_to(agent, addresses["denied"]), 30)
    assert routed_to(agent, addresses["open"]) == ""

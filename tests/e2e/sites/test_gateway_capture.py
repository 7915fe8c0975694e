"""A packet capture at the mesh gateways of two federated datacenters with ACLs shows no application bytes."""

import socket
import struct
from collections.abc import Iterator
from contextlib import closing, suppress

import pytest

from tests.e2e.security.packet_capture import EVERY_PROTOCOL, FRAME_BYTES_MAX
from tests.programs.isolation import isolated_network
from tests.support.gateway_sites import connected
from tests.support.processes import EchoServer, eventually, free_port, processes
from tests.support.real_consul import Asked
from tests.support.site_pair import SitePair

pytestmark = [pytest.mark.slow, pytest.mark.e2e, pytest.mark.long]

GREETING = b"marker-of-a-greeting"
REQUEST = b"marker-of-a-request"
SO_RCVBUFFORCE = 33
ETHERNET_BYTES = 14


def segments(capture: socket.socket) -> Iterator[tuple[set[int], bytes]]:
    """Yield the ports and the bytes of each TCP segment over IPv4 that was captured so far."""
    with suppress(BlockingIOError):
        while packet := capture.recv(FRAME_BYTES_MAX, socket.MSG_DONTWAIT)[ETHERNET_BYTES:]:
            if packet[0] >> 4 == 4 and packet[9] == socket.IPPROTO_TCP:
                yield set(struct.unpack_from("!HH", packet, 4 * (packet[0] & 15))), packet


def register_gateways(pair: SitePair) -> dict[str, int]:
    """Register a gateway at each site, after a token without mesh:write was refused. Return their ports."""
    rules = 'service_prefix "" { policy = "write" } node_prefix "" { policy = "write" }'
    pair.request("dc1", "PUT", "acl/policy", {"Name": "services", "Rules": rules})
    token = pair.request("dc1", "PUT", "acl/token", {"Policies": [{"Name": "services"}]})["SecretID"]
    ports = {name: free_port(host) for name, host in pair.hosts.items()}
    for name, port in ports.items():
        gateway = {"Kind": "mesh-gateway", "Name": "gateway", "Port": port}
        if name == "dc1":
            in_catalog = {"Node": "other", "Address": "127.0.0.9", "Service": gateway | {"Service": "gateway"}}
            del in_catalog["Service"]["Name"]
            with closing(Asked(pair.hosts[name], pair.ports.http)) as ask:
                for path, body in (("agent/service/register", gateway), ("catalog/register", in_catalog)):
                    status, text = ask("PUT", f"/v1/{path}", body, **{"X-Consul-Token": token})
                    assert status == 403, text
                    assert "mesh:write" in str(text), text
        pair.request(name, "PUT", "agent/service/register", gateway)
    return ports


def register_services(pair: SitePair, api: EchoServer) -> tuple[str, int]:
    """Register `api` in dc2 and its caller in dc1. Return where the caller reaches it."""
    host = pair.hosts["dc1"]
    pair.request("dc1", "PUT", "connect/intentions/exact?source=web&destination=api", {"Action": "allow"})
    sidecar = {"Port": free_port(api.host), "Proxy": {"LocalServiceAddress": api.host}}
    service = {"Name": "api", "Port": api.port, "Connect": {"SidecarService": sidecar}}
    pair.request("dc2", "PUT", "agent/service/register", service)
    upstream = {"DestinationName": "api", "Datacenter": "dc2", "MeshGateway": {"Mode": "local"}}
    upstream |= {"LocalBindAddress": host, "LocalBindPort": (port := free_port(host))}
    sidecar = {"Port": free_port(host), "Proxy": {"Upstreams": [upstream]}}
    pair.request("dc1", "PUT", "agent/service/register", {"Name": "web", "Connect": {"SidecarService": sidecar}})
    return host, port


def test_gateways_see_the_server_name_but_no_application_bytes() -> None:
    with isolated_network(), processes() as started:
        pair = SitePair(started)
        pair.wait_until_linked()
        gateways = register_gateways(pair)
        with closing(EchoServer(pair.hosts["dc2"], GREETING.decode())) as api:
            at = register_services(pair, api)
            connected(at, GREETING, 60).close()
            with socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(EVERY_PROTOCOL)) as capture:
                capture.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 64 << 20)
                with connected(at, GREETING) as connection:
                    connection.sendall(REQUEST)
                    assert connection.recv(64) == REQUEST
                captured = list(segments(capture))
        listed = eventually("both are listed", lambda: pair.request("dc1", "GET", "internal/federation-states"))
    assert {one["Datacenter"]: one["MeshGateways"][0]["Service"]["Port"] for one in listed} == gateways

    def seen_at(port: int) -> set[bytes]:
        words = (GREETING, REQUEST, b"api.default.dc2.internal.")
        return {word for word in words for ports, packet in captured if port in ports and word in packet}

    assert seen_at(api.port) == {GREETING, REQUEST}  # the capture would find them
    assert seen_at(gateways["dc1"]) == seen_at(gateways["dc2"]) == {b"api.default.dc2.internal."}

"""HAProxy fills a backend from SRV records. It asks only over UDP, and removes each server that a response omits."""

import csv
from ipaddress import ip_address

import pytest

from tests.programs.isolation import HOST
from tests.programs.site import WAIT_S, Client, grant, needs
from tests.support.processes import eventually, free_port

HAPROXY = "/usr/sbin/haproxy"
pytestmark = [pytest.mark.programs, pytest.mark.long, needs(HAPROXY)]

CONFIG = """
global
  maxconn 100
defaults
  mode http
  timeout connect 30s
  timeout client 30s
  timeout server 30s
resolvers consul
  nameserver agent {host}:{dns_port}
  accepted_payload_size {payload_bytes}
  timeout resolve {interval_ms}ms
  hold valid 5s
listen shop
  bind {host}:{port}
  stats uri /stats
  balance roundrobin
  http-response set-header x-instance %si
  server-template s {slots} _{service}._tcp.service.consul resolvers consul resolve-prefer ipv4 init-addr none
"""


@pytest.fixture(scope="module")
def port(site):
    """The port of one web server that stands behind every loopback address of the namespace."""
    token = site.token({"node_prefix": grant("read"), "service_prefix": grant("read")})
    site.api.put("agent/token/dns", {"Token": token})
    port = free_port(HOST)
    site.start(site.web_server("shop", port))
    eventually("the web server responds", lambda: Client(port).request("GET", "/"), WAIT_S)
    return port


def dns_queries(site):
    metrics = site.api.request("GET", "/v1/agent/metrics?format=prometheus").text
    return sum(float(line.split()[1]) for line in metrics.splitlines() if line.startswith("consul_dns_queries "))


@pytest.mark.parametrize(
    ("instances", "payload_bytes", "interval_ms"),
    [
        (120, 8192, 50),
        (160, 8192, 50),  # all SRV records fit, but not all of their addresses
        (400, 65535, 50),
        pytest.param(120, 8192, 1000, marks=pytest.mark.long),
    ],
)
def test_all_instances_are_used_and_none_goes_down_in_60_lookups(site, port, instances, payload_bytes, interval_ms):
    service = f"shop-{instances}-{interval_ms}"
    addresses = [str(ip_address("127.1.0.1") + number) for number in range(instances)]
    for address in addresses:
        instance = {"Service": service, "ID": address, "Address": address, "Port": port}
        site.api.put("catalog/register", {"Node": service, "Address": HOST, "Service": instance})
    front = Client(free_port(HOST))
    config = CONFIG.format(
        host=HOST,
        port=front.port,
        dns_port=site.agent.ports.dns,
        payload_bytes=payload_bytes,
        interval_ms=interval_ms,
        slots=instances + 10,
        service=service,
    )
    haproxy = site.start([HAPROXY, "-db", "-f", site.write(f"{service}.cfg", config)])

    def has_servers(count):
        rows = csv.DictReader(front.request("GET", "/stats;csv").text.splitlines())
        assert sum(row["status"] == "no check" for row in rows) == count
        return True

    def addresses_used():
        return {front.request("GET", "/").headers["x-instance"] for _ in range(2 * instances)}

    try:
        eventually("HAProxy has all instances", lambda: has_servers(instances), WAIT_S, 0.2)
        before = dns_queries(site)
        assert addresses_used() == set(addresses)
        eventually("60 more lookups", lambda: dns_queries(site) > before + 60, 3 * WAIT_S, 0.5)
        assert haproxy.log.count("going DOWN") == 0

        site.api.put("catalog/deregister", {"Node": service, "ServiceID": addresses.pop()})
        eventually("HAProxy drops that instance", lambda: has_servers(instances - 1), WAIT_S, 0.2)
        assert haproxy.log.count("going DOWN") == 1
    finally:
        haproxy.kill_tree()

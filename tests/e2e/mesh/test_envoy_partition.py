"""Envoys on three hosts, each a network namespace, while the switch between them drops packets.

The test stands at the switch and reaches all. Ports can be fixed here: nobody else has these namespaces.
"""

import base64
import os
import sys

import pytest

from tests.support.isolation import inside
from tests.support.mesh.three_hosts import FAR, HERE, NEAR, network
from tests.support.mesh_entries import all_http, entry
from tests.support.network import Network, between
from tests.support.processes import ROSTRA, Api, Processes, eventually
from tests.support.traffic import ONE_THREAD, calling, counted, needs_envoy, reaches

__all__ = ["network"]  # fixtures

pytestmark = [pytest.mark.slow, pytest.mark.e2e, pytest.mark.netns, pytest.mark.long, needs_envoy]


_APP = """
import http.server, sys
class Named(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.send_header("x-app", sys.argv[1])
        self.end_headers()
http.server.ThreadingHTTPServer(("127.0.0.1", 80), Named).serve_forever()
"""


def test_half_of_the_endpoints_behind_a_partition_fail_no_request(network: Network, processes: Processes) -> None:
    secret = base64.b64encode(os.urandom(32)).decode()
    agents = {}
    for host, address in network.addresses.items():
        role = ["-server", "-bootstrap"] if host == FAR else [f"-retry-join={network.addresses[FAR]}"]
        flags = [f"-node={host}", f"-bind={address}", "-client=0.0.0.0", f"-data-dir={processes.directory / host}"]
        processes.start(
            [*inside(host), *ROSTRA, "agent", *role, *flags, f"-encrypt={secret}", "-retry-interval=1s", ONE_THREAD]
        )
        processes.start([*inside(host), sys.executable, "-c", _APP, host])
        agents[host] = Api(address, 8500)
    eventually("all have joined", lambda: all(api.check_status(host) == "passing" for host, api in agents.items()), 25)
    soon = {"Defaults": {"PassiveHealthCheck": {"BaseEjectionTime": "2s", "Interval": "200ms"}}}
    entries = [
        all_http(),
        entry("service-resolver", "api", ConnectTimeout="1s"),  # a request on an open connection waits about 25 s
        entry("service-defaults", "web", UpstreamConfig=soon),
    ]
    agents[FAR].done("/v1/config/apply", {"Write": entries})
    web = network.addresses[HERE], 9191
    upstreams = [{"DestinationName": "api", "LocalBindAddress": web[0], "LocalBindPort": web[1]}]
    for host, api in agents.items():
        sidecar = {"Checks": [], "Proxy": {"Upstreams": upstreams} if host == HERE else {}}
        service = {"Name": "web" if host == HERE else "api", "Port": 80, "Connect": {"SidecarService": sidecar}}
        api.done("/v1/agent/service/register", service)
    reaches(web, NEAR, FAR)

    with calling(web) as answers:
        network.block(between([HERE], [NEAR]))
        meanwhile = counted(web, 40)
        still_healthy = agents[FAR].passing("api-sidecar-proxy")
        network.unblock(between([HERE], [NEAR]))
        reaches(web, NEAR, FAR)
    assert meanwhile == {FAR: 40}
    assert set(answers) - {NEAR} == {FAR}
    assert len(still_healthy) == 2  # so the caller's Envoy has found it out by itself

"""A client that leaves rolls no canary back. Nor does a deny, even if the caller's token may not read intentions."""

import itertools
import socket
from contextlib import closing, suppress

import pytest

from tests.support.acl_cluster import MANAGEMENT_TOKEN
from tests.support.mesh_entries import all_http, entry, intentions
from tests.support.processes import eventually, free_port, processes
from tests.support.repeating import repeating
from tests.support.traffic import ONE_THREAD, App, ask, caller, calling, needs_envoy, reaches, serve, write

pytestmark = [pytest.mark.slow, pytest.mark.e2e, needs_envoy]

TOKENS = f'tokens {{ initial_management = "{MANAGEMENT_TOKEN}" default = "{MANAGEMENT_TOKEN}" }}'
ACLS = f"-hcl=acl {{ enabled = true {TOKENS} }}"
RULES = """
service_prefix "reports" { policy = "write" }
service "api" { policy = "read" intentions = "deny" }
node_prefix "" { policy = "read" }
"""


@pytest.mark.parametrize("is_healthy", [True, False])
def test_canary_is_judged_by_its_allowed_callers(is_healthy: bool) -> None:
    with processes() as started, closing(App("127.0.0.1", "old")) as old, closing(App("127.0.0.1", "new")) as new:
        agent = started.dev("dev", ONE_THREAD, ACLS)
        subsets = {version: {"Filter": f"Service.Meta.version == {version}"} for version in ("v1", "v2")}
        resolver = entry("service-resolver", "api", Subsets=subsets, DefaultSubset="v1")
        write(agent, all_http(), resolver, intentions("api", reports="deny", web="allow"))
        serve(agent, "api", old, "v1")
        serve(agent, "api", new, "v2")
        (web,) = caller(agent, "web", "api")
        reaches(web, "old")
        agent.api.done("/v1/acl/policy", {"Name": "reports", "Rules": RULES})
        token = agent.api.put("/v1/acl/token", {"Policies": [{"Name": "reports"}]}).json()["SecretID"]
        reports = agent.host, free_port(agent.host)
        upstream = {"DestinationName": "api", "LocalBindAddress": reports[0], "LocalBindPort": reports[1]}
        sidecar = {"Port": free_port(agent.host), "Proxy": {"Upstreams": [upstream]}}
        agent.api.done(
            f"/v1/agent/service/register?token={token}", {"Name": "reports", "Connect": {"SidecarService": sidecar}}
        )
        eventually("reports is refused in the handshake", lambda: "reset" in ask(reports).headers["x-rostra-reason"])
        new.status = itertools.cycle((200,) if is_healthy else (200, 500)).__next__

        def leave() -> None:
            for request in (b"GET /events HTTP/1.1\r\n", b"POST /upload HTTP/1.1\r\ncontent-length: 9\r\n"):
                with socket.create_connection(web, 60) as client, suppress(TimeoutError):
                    client.settimeout(0.05)
                    client.sendall(request + b"host: api\r\n\r\n")
                    client.recv(1)

        with calling(web, 0.02), calling(reports, 0.02), repeating(leave, pause_s=0.02):
            done = agent.rostra(
                "traffic", "shift", "api", "v2", "100%", "-auto", "-step=50", "-every=3s", "-min-requests=5"
            )

        assert done.status == (0 if is_healthy else 2), done
        assert "from reports" not in done.out
        if is_healthy:
            assert "denied (reports: " in done.out

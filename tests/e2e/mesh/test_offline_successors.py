"""Instances restart under new IDs while the server is gone, and stay reachable at the port that callers know."""

from contextlib import ExitStack, closing

import pytest

from tests.support.mesh_entries import entry
from tests.support.processes import ProcessCluster, eventually
from tests.support.traffic import ONE_THREAD, App, ask, caller, calling, needs_envoy, reaches, status, who, write

pytestmark = [pytest.mark.slow, pytest.mark.e2e, pytest.mark.long, needs_envoy]

#: The built-in proxy serves the first, and Envoy the second.
SERVICES = ("db", "api")


@pytest.mark.timeout(400)
def test_successors_inherit_the_port_and_the_return_fails_no_call(processes):
    cluster = ProcessCluster(processes, ["s1"], ["c1", "c2"], "-hcl=offline_start { mesh = true }", ONE_THREAD)
    cluster.start()
    cluster.wait_until_healthy()
    api = cluster.agents["c2"].api
    write(cluster.agents["s1"], entry("service-defaults", "api", Protocol="http"))
    upstreams = dict(zip(SERVICES, caller(cluster.agents["c1"], "web", *SERVICES)))
    apps = {}

    def start(number):
        warnings = []
        for name in SERVICES:
            app = apps[name, number] = stack.enter_context(closing(App(cluster.hosts["c2"], f"{name}-{number}")))
            sidecar = {"SidecarService": {"Proxy": {"LocalServiceAddress": app.host}}}
            service = {"ID": app.name, "Name": name, "Port": app.port, "Connect": sidecar}
            response = api.put("/v1/agent/service/register", service | {"Check": {"TTL": "1h", "Status": "passing"}})
            assert response.status == 200, response.text
            warnings.append("no caller knows" in str(response.headers))
        return warnings

    def stop(number):
        for name in SERVICES:
            api.done(f"/v1/agent/service/deregister/{name}-{number}")
            apps[name, number].close()

    def wait_for_calls(number):
        for name, at in upstreams.items():
            reaches(at, f"{name}-{number}")

    def listed(name):
        return [one["Service"]["ID"] for one in api.get(f"/v1/health/connect/{name}").json()]

    with ExitStack() as stack:
        start(1)
        wait_for_calls(1)
        cluster.agents["s1"].process.kill_tree()
        stop(1)
        assert not any(start(2))
        wait_for_calls(2)

        stop(2)
        cluster.agents["c2"].process.kill_tree()
        cluster.start("c2")
        eventually("the agent responds", lambda: api.get("/v1/agent/services").status == 200, 20)
        start(3)
        wait_for_calls(3)

        assert all(start(4))
        assert "no caller knows" in str(status(cluster.agents["c2"], "db")["Notes"])
        stop(3)
        wait_for_calls(4)

        for name in SERVICES:
            api.done(f"/v1/agent/check/fail/service:{name}-4")
        with calling(upstreams["api"]) as calls:
            cluster.start("s1")
            for name in SERVICES:
                eventually("the successor is listed", lambda n=name: f"{n}-4-sidecar-proxy" in listed(n), 30)
                assert who(ask(upstreams[name])) == f"{name}-4"
                api.done(f"/v1/agent/check/pass/service:{name}-4")
                eventually("the first is removed", lambda n=name: len(listed(n)) == 1)
            wait_for_calls(4)
        assert set(calls) == {"api-4"}

"""An Envoy that is newer than the supported ones is reported. The real one claims such a version here."""

import json

import pytest

from rostra.agent.proxies.xds.program import find_envoy
from tests.support.mesh_entries import entry
from tests.support.processes import eventually, free_port, new_host
from tests.support.traffic import caller, needs_envoy, status, write

pytestmark = [pytest.mark.e2e, pytest.mark.slow, needs_envoy]


def test_envoy_that_always_forwards_resets_is_a_problem_only_where_it_relays_tcp(processes, tmp_path):
    host = new_host()
    port = free_port(host)
    agent = processes.dev("n1", f"-grpc-port={port}", host=host)
    caller(agent, "web", supervise=False)
    flags = "-sidecar-for=web", f"-grpc-addr={agent.host}:{port}", f"-admin-bind={agent.host}:0", "-bootstrap"
    config = json.loads(agent.said("connect", "envoy", *flags))
    config["node"]["user_agent_build_version"] = {"version": {"major_number": 1, "minor_number": 41}}
    (file := tmp_path / "envoy.json").write_text(json.dumps(config))
    processes.start([find_envoy(), "-c", str(file), "--disable-hot-restart", "--concurrency", "1"])

    eventually("it is a problem", lambda: "can lose their last bytes" in str(status(agent, "web")["Problems"]), 30)
    write(agent, entry("service-defaults", "web", Protocol="http"))
    eventually("HTTP has none", lambda: not status(agent, "web")["Problems"], 30)
    assert "Envoy 1.41.0 is newer than" in " ".join(agent.rostra("doctor").out.split())

"""The diagnostics name a frozen sidecar and a terminating gateway, and test the upstreams of a batch job."""

import os
import signal
from contextlib import closing

import pytest

from tests.support.mesh_entries import entry
from tests.support.processes import eventually, free_port
from tests.support.traffic import ONE_THREAD, App, ask, caller, needs_envoy, reaches, serve, status, write

pytestmark = [pytest.mark.slow, pytest.mark.e2e]


@pytest.mark.long
def test_frozen_builtin_sidecar_is_named_until_it_resumes(processes):
    agent = processes.dev("n1")
    with closing(App(agent.host, "db")) as app:
        serve(agent, "db", app)
        reaches(*caller(agent, "web", "db"), "db")
        pids = agent.proxy_pids()
        try:
            for pid in pids:
                os.kill(pid, signal.SIGSTOP)
            eventually("it is named", lambda: "does not respond" in str(status(agent, "db")["Problems"]), 30, 0.5)
            assert "it is frozen" in " ".join(agent.rostra("proxy", "status", "db").out.split())
            doctor = agent.rostra("doctor")
            assert doctor.status
            assert "it is frozen" in " ".join(doctor.out.split())
        finally:
            for pid in pids:
                os.kill(pid, signal.SIGCONT)
        eventually("it has no problem", lambda: not status(agent, "db")["Problems"], 30, 0.5)


@needs_envoy
def test_remedy_for_an_external_service_names_its_gateway_also_to_a_caller_that_does_not_listen(processes):
    agent = processes.dev("n1", ONE_THREAD)
    write(agent, entry("service-defaults", "ext", Protocol="http"))
    write(agent, entry("terminating-gateway", "exit", Services=[{"Name": "ext"}]))
    agent.api.done("/v1/agent/service/register", {"Name": "ext", "Port": free_port(agent.host)})
    (upstream,) = caller(agent, "job", "ext")
    job = agent.api.get("/v1/agent/service/job-sidecar-proxy").json()
    proxy = job["Proxy"] | {"LocalServicePort": free_port(agent.host)}
    sidecar = {"Port": job["Port"], "Checks": [], "Proxy": proxy}
    agent.api.done("/v1/agent/service/register", {"Name": "job", "Connect": {"SidecarService": sidecar}})

    def says(text):
        done = agent.rostra("mesh", "check", "job", "ext")
        assert text in done.out, done.out
        return done

    eventually("the caller has its listener", lambda: ask(upstream).status == 503, 30)
    eventually("the gateway is missing", lambda: says("`rostra mesh check exit` on its host"), 30)
    gateway = {"Name": "exit", "Kind": "terminating-gateway", "Port": free_port(agent.host)}
    agent.api.done("/v1/agent/service/register", gateway)
    assert eventually("the server is down", lambda: says("`rostra mesh check exit ext`"), 30).status == 2
    assert "FAIL  application" in agent.rostra("mesh", "check", "job").out

"""A removed sidecar leaves no series in the proxies' metrics, and no files."""

import asyncio
import re
from contextlib import closing

import pytest

from rostra.agent.proxies.envoy.admin import ask_admin
from tests.support.mesh_entries import entry
from tests.support.processes import eventually, free_port
from tests.support.traffic import ONE_THREAD, App, needs_envoy, reaches, serve, write

pytestmark = [pytest.mark.slow, pytest.mark.e2e, needs_envoy]

NO_DRAIN = '-hcl=proxy { drain_timeout = "0s" }'


def deploy(agent, app, service, instance, *more):
    """Register an instance that calls its own service, and wait until that works."""
    port = free_port(agent.host)
    app.name = instance
    upstream = {"DestinationName": service, "LocalBindAddress": agent.host, "LocalBindPort": port}
    serve(agent, service, app, Upstreams=[upstream, *more])
    reaches((agent.host, port), instance)


def samples(text):
    return re.findall(r"^(envoy_(?!server_).*) \S+$", text.replace('rostra_process="shared",', ""), re.MULTILINE)


def test_metrics_have_all_series_of_live_sidecars_and_no_others(processes):
    agent = processes.server("s1", ONE_THREAD, NO_DRAIN)
    write(agent, entry("proxy-defaults", "global", Config={"protocol": "http"}))

    def served():
        return samples(agent.api.get("/v1/agent/metrics/proxies", timeout_s=60).text)

    def has_all_of_envoy():
        whole = asyncio.run(ask_admin(agent.data_dir / "envoy/shared", "stats/prometheus"))
        assert sorted(served()) == sorted(samples(whole.decode()))
        return True

    def upstream(name, **config):
        return {"DestinationName": name, "LocalBindPort": free_port("127.0.0.1"), "Config": config}

    with closing(App(agent.host, "")) as app:
        deploy(agent, app, "web", "web-0", upstream("db", protocol="http2"))
        eventually("the page is complete", has_all_of_envoy, 30, 0.5)
        before = set(served())
        for service, instance in (("web", "web-1"), ("batch", "batch-1")):
            app.name = instance
            serve(agent, service, app, Upstreams=[upstream(f"of-{instance}")])
            eventually("it has series", lambda name=instance: f"of-{name}" in "".join(served()), 30, 0.5)
            agent.api.done(f"/v1/agent/service/deregister/{instance}")

        def is_as_before():
            assert set(served()) == before
            return True

        eventually("the removed sidecars have no series", is_as_before, 30, 0.5)


@pytest.mark.long
def test_files_of_an_envoy_end_with_it(processes):
    agent = processes.server("s1", ONE_THREAD, NO_DRAIN, "-hcl=proxy { shared = false }")
    write(agent, entry("proxy-defaults", "global", Config={"protocol": "http"}))
    directory = agent.data_dir / "envoy"
    with closing(App(agent.host, "")) as app:
        deploy(agent, app, "kept", "kept")
        kept = set(directory.glob("own-*"))
        deploy(agent, app, "web", "web")
        assert set(directory.glob("own-*")) > kept
        agent.api.done("/v1/agent/service/deregister/web")
        eventually("its files are gone", lambda: set(directory.glob("own-*")) == kept, 30)
        deploy(agent, app, "web", "web")

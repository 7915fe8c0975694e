"""The Lua filter for repeated headers, alone in an Envoy: a request that it cannot examine is denied."""

import json
import socket
import subprocess

import pytest

from rostra.agent.proxies.xds import shapes
from rostra.agent.proxies.xds.authorization import headers
from rostra.agent.proxies.xds.program import find_envoy
from tests.support.processes import eventually
from tests.support.traffic import needs_envoy

pytestmark = [pytest.mark.e2e, needs_envoy]


def route(path, *, without=""):
    settings = headers.per_route([{"Name": "x-role", "Exact": "root"}])
    for one in settings.values():
        one["filter_context"].pop(without, None)
    return {"match": {"path": path}, "direct_response": {"status": 200}, "typed_per_filter_config": settings}


def test_request_is_denied_if_the_script_fails(tmp_path_factory):
    """A missing part of its context makes the script raise an error. By default, Envoy would then let requests pass."""
    path = str(tmp_path_factory.mktemp("lua") / "s")
    routes = [route("/intact"), route("/early", without="headers"), route("/late", without="regex_values_max")]
    manager = shapes.extension(
        "filters.network.http_connection_manager.v3.HttpConnectionManager",
        stat_prefix="test",
        route_config={"virtual_hosts": [{"name": "all", "domains": ["*"], "routes": routes}]},
        http_filters=[headers.http_filter(), shapes.extension("filters.http.router.v3.Router")],
    )
    listener = {"address": {"pipe": {"path": path}}, "filter_chains": [{"filters": [manager]}]}
    config = json.dumps({"static_resources": {"listeners": [listener]}})

    def status(target):
        with socket.socket(socket.AF_UNIX) as client:
            client.settimeout(10)
            client.connect(path)
            client.sendall(f"GET {target} HTTP/1.1\r\nHost: a\r\nX-Role: a\r\nX-Role: b\r\n\r\n".encode())
            with client.makefile("rb") as response:
                return int(response.readline().split()[1])

    with subprocess.Popen(
        [find_envoy(), "--disable-hot-restart", "--concurrency", "1", "--config-yaml", config]
    ) as envoy:
        try:
            assert eventually("Envoy listens", lambda: status("/intact"), within_s=60) == 200
            assert status("/early") == 403
            assert status("/late") == 403
        finally:
            envoy.kill()

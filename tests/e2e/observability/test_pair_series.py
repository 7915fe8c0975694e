"""The metrics of service pairs follow the registrations of a real agent."""

import pytest

from rostra.agent.proxies.flows.pair_metrics import SERIES_MAX
from tests.support.processes import Processes, eventually

pytestmark = [pytest.mark.slow, pytest.mark.e2e]


def test_series_yield_once_the_last_proxy_of_their_service_has_left(processes: Processes) -> None:
    api = processes.dev("dev", '-hcl=proxy { drain_timeout = "0s" }').api

    def call(proxy_id: str, *upstreams: str) -> None:
        rows = [[[upstream, "", "", "", 0], "ok", [1, 1, 0, 0, 0]] for upstream in upstreams]
        api.done(f"/v1/agent/connect/flows/{proxy_id}", {"Flows": rows})

    def upstreams_of_web() -> set[str]:
        labels = (one["Labels"] for one in api.get("/v1/agent/metrics").json()["Counters"])
        return {one["destination"] for one in labels if one.get("source") == "web"}

    for port, proxy_id in enumerate(("Job-1", "Job-2", "web-1"), 1):
        proxy = {"DestinationServiceName": proxy_id[:3], "Config": {"supervise": False}}
        api.done(
            "/v1/agent/service/register", {"Name": proxy_id, "Kind": "connect-proxy", "Port": port, "Proxy": proxy}
        )
    for first in range(0, SERIES_MAX, 100):
        call("Job-1", *(f"backend-{first + n}" for n in range(100)))
    for departed, expected in (("Job-1", {"(others)"}), ("Job-2", {"(others)", "db"})):
        api.done(f"/v1/agent/service/deregister/{departed}")
        call("web-1", "db")
        eventually("the call is counted", lambda: upstreams_of_web() == expected, 60, 0.5)  # noqa: B023

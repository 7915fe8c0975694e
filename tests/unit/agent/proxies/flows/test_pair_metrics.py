"""The series of service pairs: expiry, eviction, and the overall limit."""

import pytest

from rostra.agent.proxies.flows import pair_metrics
from rostra.agent.proxies.flows.pair_metrics import DEPARTED_S, IDLE_S, PairMetrics
from rostra.mesh.flows import DAY, DESTINATION, HOUR, OTHERS, SOURCE, Flow


class Host:
    def __init__(self) -> None:
        self.now = 0.0
        self.pairs = PairMetrics(lambda pair: None, lambda: self.now)

    def call(self, source: str, reporter: str = SOURCE, outcome: str = "ok") -> None:
        self.pairs.add(Flow(reporter, source, "api", outcome=outcome), [0, 0, 1, 1, 1, 0, 0])

    def calls(self) -> dict[tuple[str, str], float]:
        """Return the calls by source and destination. Each call has sent one byte."""
        series = [(dict(labels), n) for (_, labels), n in self.pairs.metrics().counters()]
        return {(one["source"], one["destination"]): n for one, n in series if one.get("direction") == "sent"}


@pytest.fixture
def host(monkeypatch: pytest.MonkeyPatch) -> Host:
    monkeypatch.setattr(pair_metrics, "SERIES_MAX", 20)
    return Host()


def test_departed_services_yield_to_new_pairs_and_then_expire(host: Host) -> None:
    host.call("web")
    for n in range(600):
        host.now += 10
        host.call(f"Job-{n}")
        host.pairs.set_present(f"job-{n}", False)
        host.call(f"Job-{n}", DESTINATION)  # reported after the deregistration
    host.call("new")
    assert ("Job-599", "api") in host.calls()
    host.now += DEPARTED_S
    assert host.calls() == {("web", "api"): 1, ("new", "api"): 1}


def test_limit_includes_the_overflow_series_and_loses_no_call(host: Host) -> None:
    for n in range(600):
        host.call(f"job-{n}")
    calls = host.calls()
    assert len(calls) == 23
    assert sum(calls.values()) == 600
    assert calls["job-0", "api"] == calls["job-20", OTHERS] == 1


def test_idle_remote_callers_yield_while_an_active_one_keeps_counting(host: Host) -> None:
    for n in range(100):
        host.now += 60
        host.call("web", DESTINATION, "ok" if n else "failed")
        host.call(f"job-{n}", DESTINATION)
        assert host.calls().items() >= {(("web", "api"), n + 1), ((f"job-{n}", "api"), 1)}
    host.now += IDLE_S
    assert host.calls() == {}


def test_redeployed_service_and_daily_job_keep_their_counters(host: Host) -> None:
    host.call("web")
    host.pairs.set_present("web", False)
    host.now += 60
    host.pairs.set_present("web", True)
    host.now += DAY
    assert host.calls() == {("web", "api"): 1}


def test_caller_that_moved_to_another_host_keeps_its_counters(host: Host) -> None:
    host.pairs.set_present("web", False)
    for n, pause_s in enumerate((200, 200, HOUR), 1):
        host.call("web", DESTINATION)
        host.now += pause_s
        assert host.calls() == {("web", "api"): n}

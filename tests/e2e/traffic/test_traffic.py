"""Traffic through real Envoys that an agent runs: the examples of the traffic guides, and related commands."""

import itertools
import json
import os
import re
import socket
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import dataclass
from functools import partial
from http.client import HTTPConnection
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import aiohttp
import pytest

from rostra.agent.proxies.xds.program import features_of, find_envoy
from tests.support.mesh_entries import all_http, entry, intentions, permission
from tests.support.processes import Agent, EchoServer, Processes, eventually, free_port
from tests.support.traffic import (
    ONE_THREAD,
    App,
    At,
    ask,
    caller,
    calling,
    counted,
    envoys_below,
    example,
    heard,
    needs_envoy,
    reaches,
    serve,
    status,
    who,
    write,
)

pytestmark = [pytest.mark.slow, pytest.mark.e2e, needs_envoy]


METRICS = "/v1/agent/metrics/proxies"


@dataclass
class Shop:
    """`api` has the instances `a` and `b` of v1 and `new` of v2. web and batch call it."""

    agent: Agent
    apps: dict[str, App]
    web: At
    batch: At

    def show(self, heading: str, *more: Any) -> None:
        write(self.agent, *example(heading), *more)

    def health(self, how: str, *instances: str) -> None:
        for instance in instances:
            self.agent.api.done(f"/v1/agent/check/{how}/{instance}")

    def told(self, text: str, proxy: str = "web") -> None:
        """Waits until its Envoy has acknowledged resources with this in them."""
        path = f"/v1/agent/connect/envoy/config/{proxy}-sidecar-proxy"
        eventually(text, lambda: text in self.agent.api.get(path).text and is_current(status(self.agent, proxy)))


@pytest.fixture(scope="module")
def running(module_processes: Processes) -> Iterator[Shop]:
    agent = module_processes.dev("shop", ONE_THREAD)
    write(agent, all_http())
    apps = {name: App(agent.host, name) for name in ("a", "b", "new", "spare")}
    for name, app in apps.items():
        serve(agent, "spare" if name == "spare" else "api", app, "v2" if name == "new" else "v1")
    yield Shop(agent, apps, *caller(agent, "web", "api"), *caller(agent, "batch", "api"))
    for app in apps.values():
        app.close()


def is_current(proxy: Any) -> bool:
    return bool(proxy["Envoy"] and proxy["Envoy"]["Current"])


@pytest.fixture
def shop(running: Shop) -> Iterator[Shop]:
    """As the first section leaves it. Envoy forgets the ejections of instances that were away."""
    for app in running.apps.values():  # a request must not hang at one
        app.status = lambda: 200
    write(running.agent, all_http(), *example("Begin"), only=True)
    running.health("fail", *running.apps)
    # Any 503 would not do: the last test may have left a deny.
    eventually("all are away", lambda: ask(running.web).headers["x-rostra-reason"] == "no_healthy_upstream", 12)
    for app in running.apps.values():
        app.seen.clear()
    running.health("pass", "spare", "new", "b", "a")  # whoever knows of a knows of all
    reaches(running.web, "a", "b")
    proxies = partial(running.agent.api.get, "/v1/agent/connect/proxies")
    eventually(
        "the last test's entries are gone", lambda: all(is_current(one) for one in proxies().json() if one["Envoy"])
    )
    yield running
    eventually("Envoy takes all that it is told", lambda: not any(one["Problems"] for one in proxies().json()))


@pytest.mark.smoke
def test_all_services_of_a_host_share_one_unprivileged_envoy(shop: Shop) -> None:
    (pid,) = envoys_below(shop.agent.process.pid)
    assert shop.agent.proxy_pids() == []
    about = dict(re.findall(r"(\w+):\s+(\S+)", Path(f"/proc/{pid}/status").read_text()))
    assert int(about["CapEff"], 16) == 0
    assert about["NoNewPrivs"] == "1"
    assert about["Uid"] != "0"
    assert re.search(rf"Max data size +{2048 << 20}", Path(f"/proc/{pid}/limits").read_text())
    assert "PRIVATE KEY" not in shop.agent.said("connect", "envoy", "-sidecar-for=web", "-dump")


def test_local_deny_wins_over_an_l7_allow(shop: Shop) -> None:
    write(shop.agent, intentions("api", web=[permission("allow", PathPrefix="/")], batch="allow"))
    shop.agent.said("link", "block", "web", "*")
    try:
        eventually("web is refused", lambda: ask(shop.web).status in (403, 503))
        assert ask(shop.batch).status == 200
    finally:
        shop.agent.said("link", "unblock", "web", "*")
    reaches(shop.web, "a", "b")


def test_envoy_log_level_changes_at_runtime(shop: Shop) -> None:
    assert "use one of info, warning" in shop.agent.rostra("proxy", "log-level", "web", "loud").err
    shop.agent.said("proxy", "log-level", "web", "debug")
    try:
        eventually("it logs a request", lambda: ask(shop.web, "/logged") and "'/logged'" in shop.agent.process.log)
    finally:
        shop.agent.said("proxy", "log-level", "web", "warning")


@pytest.mark.smoke
def test_application_gets_the_callers_identity_and_no_forged_headers(shop: Shop) -> None:
    headers = ask(shop.web, x_forwarded_client_cert="URI=root", x_rostra_source="root").json()["headers"]
    assert re.search("URI=spiffe://[^;]*/svc/web", headers["x-forwarded-client-cert"][0])
    assert "root" not in str(headers)
    assert "x-rostra" not in str(headers)


def test_splitter_divides_requests_and_redistributes_an_empty_legs_share(shop: Shop) -> None:
    shop.show("Canary")
    eventually("the canary answers", lambda: ask(shop.web).headers["x-canary"])
    assert 90 < counted(shop.web, 600)["new"] < 210
    assert "25% v2.api" in shop.agent.said("proxy", "routes", "web")
    shop.health("fail", "new")
    reaches(shop.web, "a", "b")
    eventually("it says so", lambda: "the other splits take its 25 %" in shop.agent.said("proxy", "status", "web"))
    write(shop.agent, *example("Canary", {'"v2",': '"v2", OnEmpty = "fail",'}))
    eventually("it fails", lambda: ask(shop.web).headers["x-rostra-reason"] == "no_healthy_upstream")


def test_a_leg_leads_to_another_splitter(shop: Shop) -> None:
    shop.show("Nested splitters")
    eventually("all share", lambda: counted(shop.web, 40).keys() == {"a", "b", "spare"})
    assert "0.02% v2.api, 49.99% v1.api, 49.99% spare" in shop.agent.said("proxy", "routes", "web")


@pytest.mark.smoke
def test_a_redirect_leads_to_another_service(shop: Shop) -> None:
    shop.show("Redirect")
    reaches(shop.web, "spare")


@pytest.mark.smoke
def test_round_robin_policy_alternates_instances(shop: Shop) -> None:
    shop.show("Load balancing")
    shop.told("ROUND_ROBIN")
    eventually("each has a third", lambda: counted(shop.web, 60) == {"a": 20, "b": 20, "new": 20})


def test_timeouts_change_on_a_connection_that_is_open(shop: Shop) -> None:
    with closing(HTTPConnection(*shop.web, timeout=60)) as connection:
        connection.auto_open = 0
        connection.connect()
        assert ask(connection, "/report").status == 200
        shop.show("Timeouts")
        for told in ('"600s"', '"60s"', '"4s"'):
            shop.told(told)
        shop.apps["a"].status = shop.apps["b"].status = lambda: None
        assert ask(connection, "/report", "POST").headers["x-rostra-reason"] == "stream_idle_timeout"


@pytest.mark.smoke
def test_router_matches_header_path_method_and_query(shop: Shop) -> None:
    shop.show("Routes")
    reaches(shop.web, "new", x_user="ada")
    got = ask(shop.web, "/beta/x?try", x_secret="1").json()
    assert got["path"] == "/x?try"
    assert got["headers"]["x-from"] == ["HTTP/1.1 at 100%"]
    assert "x-secret" not in got["headers"]
    others = ask(shop.web, "/beta/x"), ask(shop.web, "/beta/x?try", "POST"), ask(shop.web, x_user="bob")
    assert {*map(who, others)} <= {"a", "b"}
    shop.health("fail", "new")
    reaches(shop.web, 503, x_user="ada")


def test_writing_entries_fails_no_request(shop: Shop) -> None:
    with calling(shop.web, 0, "POST") as answers:
        for i in range(12):
            subset = {f"s{i}": {"Filter": f"Service.Meta.version == v{1 + i % 2}"}}
            write(shop.agent, entry("service-resolver", "api", Subsets=subset, DefaultSubset=f"s{i}"))
            reaches(shop.web, *(("new",) if i % 2 else ("a", "b")))
    assert set(answers) == {"a", "b", "new"}


@pytest.mark.smoke
def test_retries_reach_the_backend_as_often_as_configured(shop: Shop) -> None:
    a = shop.apps["a"]
    b = shop.apps["b"]
    a.status = b.status = lambda: 502
    assert ask(shop.web, "/once", "POST").status == 502
    assert (a.seen + b.seen)["/once"] == 1
    write(shop.agent, *example("Retries and timeouts", {'"2s"': '"30s"', '"10s"': '"90s"'}))
    shop.told('"90s"')
    assert ask(shop.web, "/thrice", "POST").status == 502
    assert (a.seen + b.seen)["/thrice"] == 3
    shop.show("Retries and timeouts")
    shop.told('"10s"')
    a.status = lambda: None
    b.status = lambda: 200
    while not a.seen["/slow"]:
        assert who(ask(shop.web, "/slow", "POST")) == "b"


def test_undelivered_request_is_retried_for_any_method(shop: Shop) -> None:
    shop.apps["a"].close()
    try:
        assert counted(shop.web, 30, method="POST") == {"b": 30}
    finally:
        shop.apps["a"].start()


def test_request_closed_by_the_application_is_retried_only_if_safe(shop: Shop) -> None:
    a = shop.apps["a"]
    b = shop.apps["b"]
    a.status = lambda: 0
    while not a.seen["/safe"]:
        assert who(ask(shop.web, "/safe")) == "b"
    b.status = lambda: 0
    failed = ask(shop.web, "/once", "POST")
    assert failed.status == 503
    assert failed.headers["x-rostra-unsent"] is None
    assert (a.seen + b.seen)["/once"] == 1


def test_a_retry_goes_to_a_busy_instance_rather_than_to_the_dead_one_again(shop: Shop) -> None:
    shop.health("fail", "a")
    reaches(shop.web, "b")
    with socket.create_connection(shop.web, 60) as unfinished:
        unfinished.sendall(b"POST /long HTTP/1.1\r\nHost: api\r\nContent-Length: 9\r\n\r\n")
        eventually("b is busy", lambda: shop.apps["b"].seen["/long"])
        shop.health("pass", "a")
        eventually("a is asked", lambda: who(ask(shop.web)) == "a")
        shop.apps["a"].close()
        try:
            assert counted(shop.web, 4) == {"b": 4}
        finally:
            shop.apps["a"].start()


def test_request_that_times_out_at_a_hanging_instance_is_not_sent_to_another(shop: Shop) -> None:
    write(shop.agent, entry("service-router", "api", Routes=[{"Destination": {"RequestTimeout": "2s"}}]))
    shop.told('"2s"')
    a = shop.apps["a"]
    b = shop.apps["b"]
    a.status = lambda: None
    for method in ("GET", "POST"):
        paths = (f"/{method}/{n}" for n in range(100))
        path = next(one for one in paths if ask(shop.web, one, method).status == 504 and a.seen[one])
        assert (a.seen + b.seen)[path] == 1


def test_requests_that_wait_for_a_connection_count_against_their_instance(shop: Shop) -> None:
    if not features_of(find_envoy()):
        pytest.skip("this Envoy cannot count them")
    agent = shop.agent
    b = shop.apps["b"]
    write(agent, entry("service-resolver", "api", ConnectTimeout="60s", RequestTimeout="120s"))
    shop.health("fail", "a", "new")
    reaches(shop.web, "b")
    with socket.create_server((agent.host, 0)) as deaf, ExitStack() as held:
        proxy = {"Kind": "connect-proxy", "Port": deaf.getsockname()[1], "Proxy": {"DestinationServiceName": "api"}}
        agent.api.done(
            "/v1/catalog/register", {"Node": "deaf", "Address": agent.host, "Service": proxy | {"Service": "p"}}
        )
        held.callback(agent.api.done, "/v1/catalog/deregister", {"Node": "deaf"})
        shop.told('"120s"')
        shop.told(str(proxy["Port"]))
        for _ in range(24):
            connection = held.enter_context(socket.create_connection(shop.web, 60))
            connection.sendall(b"POST /held HTTP/1.1\r\nHost: api\r\nContent-Length: 9\r\n\r\n")
            time.sleep(0.02)
        eventually("b has its half", lambda: b.seen["/held"] >= 9)


def test_circuit_breaker_trips_recovers_and_keeps_the_last_instance(shop: Shop) -> None:
    a = shop.apps["a"]
    b = shop.apps["b"]
    shop.show("Circuit breaking")
    shop.told("base_ejection_time")
    a.status = lambda: 500
    reaches(shop.web, "b")
    a.status = lambda: 200
    reaches(shop.web, "a", "b")
    a.status = b.status = lambda: None
    with ThreadPoolExecutor(2) as pool:
        held = [pool.submit(ask, shop.web, "/held", "POST") for _ in range(2)]
        eventually("two are under way", lambda: (a.seen + b.seen)["/held"] == 2)
        refused = ask(shop.web)
        a.status = b.status = lambda: 200
    assert [one.status for one in (refused, *(one.result() for one in held))] == [503, 200, 200]
    assert "overflow" in refused.headers["x-rostra-reason"]
    shop.health("fail", "b")
    reaches(shop.web, "a")
    a.status = lambda: 500
    assert counted(shop.web, 20) == {500: 20}


@pytest.mark.smoke
def test_failover_when_instances_fail_checks_or_requests(shop: Shop) -> None:
    shop.show("Failover")
    reaches(shop.web, "a", "b", "new")
    shop.health("fail", "a", "b", "new")
    reaches(shop.web, "spare")
    shop.health("pass", "a", "b")
    reaches(shop.web, "a", "b")
    shop.apps["a"].status = shop.apps["b"].status = lambda: 503
    reaches(shop.web, "spare")


def test_a_cookie_keeps_a_caller_at_its_instance(shop: Shop) -> None:
    shop.show("Session affinity")
    eventually("a cookie is set", lambda: ask(shop.web).headers["set-cookie"])
    shop.told("RING_HASH")
    first = ask(shop.web)
    assert counted(shop.web, 20, cookie=first.headers["set-cookie"].partition(";")[0]) == {who(first): 20}


@pytest.mark.smoke
def test_mirror_gets_copies_and_its_responses_are_ignored(shop: Shop) -> None:
    shop.apps["new"].status = lambda: 400
    shop.show("Mirroring")
    shop.told("request_mirror_policies")
    assert set(counted(shop.web, 20, "/copied")) <= {"a", "b"}
    eventually("it has them", lambda: shop.apps["new"].seen["/copied"] == 20)


def test_injected_fault_affects_only_its_targets_and_expires(shop: Shop) -> None:
    shop.show("Fault injection")
    reaches(shop.web, 418, path="/pay", x_rostra_now="9999999999")
    assert ask(shop.web).status == 200
    assert ask(shop.batch, "/pay").status == 200
    fault = partial(shop.agent.said, "traffic", "fault", "api", "-delay", "200ms", "-abort=409", "-for", "4s")
    failed: Any = eventually("it has begun", lambda: fault() and (answer := ask(shop.batch)).status == 409 and answer)
    assert int(failed.headers["x-envoy-upstream-service-time"]) >= 150
    assert "no such service: apj" in shop.agent.rostra("traffic", "fault", "apj", "-abort=500", "-for=1m").err
    reaches(shop.batch, "a", "b")


@pytest.mark.smoke
def test_rates_are_limited_by_source_path_and_header(shop: Shop) -> None:
    shop.show("Rate limits")
    eventually("batch is limited", lambda: ask(shop.batch).headers["retry-after"] == "1")
    eventually("a search is", lambda: ask(shop.web, "/search?q", x_plan="free").status == 429)
    assert 429 not in counted(shop.web, 30, "/search") + counted(shop.web, 30, x_plan="free")


def test_service_defaults_limit_rates_too_and_proxy_config_shows_it_without_keys(shop: Shop) -> None:
    rate = {"InstanceLevel": {"Routes": {"PathPrefix": "/scarce", "RequestsPerSecond": 1}, "RequestsPerSecond": 4321}}
    write(shop.agent, entry("service-defaults", "api", Protocol="http", RateLimits=rate))
    eventually("it is limited", lambda: 429 in counted(shop.web, 10, "/scarce"))
    eventually("it is shown", lambda: '"tokens_per_fill": 4321' in shop.agent.said("proxy", "config", "a"))
    told = json.loads(shop.agent.said("proxy", "config", "a"))
    assert told["secrets"]
    assert "PRIVATE KEY" not in str(told)


def test_an_exposed_path_needs_no_certificate_and_opens_no_other(shop: Shop) -> None:
    at = shop.agent.host, free_port(shop.agent.host)
    write(shop.agent, *example("Exposed paths", {"8080": at[1]}))
    reaches(at, "spare", path="/metrics")
    assert [ask(at, path).status for path in ("/", "/metrics/../admin")] == [404, 404]


def test_no_service_takes_or_opens_the_port_of_another(shop: Shop) -> None:
    agent = shop.agent
    upstream = {"DestinationName": "spare", "LocalBindAddress": "0.0.0.0", "LocalBindPort": shop.web[1]}
    thief = {"Name": "thief", "Connect": {"SidecarService": {"Proxy": {"Upstreams": [upstream]}}}}
    assert "web-sidecar-proxy uses port" in agent.api.put("/v1/agent/service/register", thief).text
    paths = [{"ListenerPort": shop.web[1]}, {"ListenerPort": free_port(agent.host), "LocalPathPort": agent.ports.http}]
    write(agent, entry("service-defaults", "spare", Expose={"Paths": [one | {"Path": "/"} for one in paths]}))
    eventually("both are told", lambda: str(status(agent, "spare")["Problems"]).count("is not exposed") == 2)
    write(agent, entry("service-defaults", "spare"))


def test_port_in_use_is_reported_blocks_no_other_service_and_is_bound_once_free(shop: Shop) -> None:
    agent = shop.agent
    with socket.create_server((agent.host, 0)) as taken:
        at = taken.getsockname()
        write(agent, *example("Exposed paths", {"8080": at[1]}))
        eventually("its health says so", lambda: "already in use" in agent.api.get("/v1/health/checks/spare").text)
        told = agent.rostra("proxy", "status", "spare")
        assert told.status == 2
        assert "Envoy rejected the listener exposed_path_metrics" in told.out
        assert "exposed_path_metrics" in agent.process.log
        assert status(agent, "web")["Problems"] == []
        shop.show("Routes")
        reaches(shop.web, "new", x_user="ada")
    reaches(at, "spare", path="/metrics")
    eventually("the check is gone", lambda: agent.api.get("/v1/health/checks/spare").json() == [])


def test_a_shift_is_shown_and_rolled_back(shop: Shop) -> None:
    said = shop.agent.said
    assert said("traffic", "shift", "api", "v2", "50%") == "api: 50% v1, 50% v2\n"
    assert "already" in said("traffic", "shift", "api", "v2", "50%")

    def both_are_counted() -> bool:
        legs = json.loads(said("traffic", "status", "api", "-for=1500ms", "-format=json"))["Legs"]
        return [leg["Subset"] for leg in legs if leg["Requests"] and leg["P99Ms"] and not leg["Failures"]] == [
            "v1",
            "v2",
        ]

    with calling(shop.web):
        eventually("both are counted", both_are_counted)
    assert said("traffic", "rollback", "api") == "api: 100% v1, 0% v2\n"
    reaches(shop.web, "a", "b")
    assert "no shift of api" in shop.agent.rostra("traffic", "rollback", "api").err
    assert 'no subset v22; did you mean "v2"' in shop.agent.rostra("traffic", "shift", "api", "v22", "1").err


@pytest.mark.parametrize(
    ("statuses", "least", "ending", "left"),
    [((200,), 5, 0, ("new",)), ((200,), 10**6, 3, ("a", "b", "new")), ((200, 500), 5, 2, ("a", "b"))],
)
def test_automatic_shift_advances_rolls_back_or_stops(
    shop: Shop, statuses: Any, least: int, ending: int, left: Any
) -> None:
    shop.apps["new"].status = itertools.cycle(statuses).__next__
    flags = "-auto", "-step=50", f"-every={1 if ending == 3 else 3}s", f"-min-requests={least}"
    with calling(shop.web):
        done = shop.agent.rostra("traffic", "shift", "api", "v2", "100%", *flags)
    assert done.status == ending, done
    reaches(shop.web, *left)


@pytest.mark.parametrize(
    ("refusing", "ending"), [(("new",), 2), pytest.param(("a", "b", "new"), 0, marks=pytest.mark.long)]
)
def test_canary_with_more_403s_than_other_subsets_is_rolled_back(shop: Shop, refusing: Any, ending: int) -> None:
    for name in refusing:
        shop.apps[name].status = itertools.cycle((200, 403)).__next__
    flags = "-auto", "-step=50", "-every=3s", "-min-requests=5"
    with calling(shop.web):
        done = shop.agent.rostra("traffic", "shift", "api", "v2", "100%", *flags)
    assert done.status == ending, done
    assert ("requests got 403" in done.out) == bool(ending)


@pytest.mark.parametrize("is_healthy", [True, False])
def test_a_denied_caller_neither_fails_a_canary_nor_hides_its_errors(shop: Shop, is_healthy: bool) -> None:
    write(shop.agent, intentions("api", reports="deny"))
    configs = [f"/v1/agent/connect/envoy/config/{name}-sidecar-proxy" for name in ("a", "b", "new")]
    eventually("all know the deny", lambda: all("reports => api" in shop.agent.api.get(one).text for one in configs))
    eventually("Envoy has applied it", lambda: is_current(status(shop.agent, "api")))
    (reports,) = caller(shop.agent, "reports", "api")  # with no open connection, on which it would get a 403
    eventually("reports is refused in the handshake", lambda: "reset" in ask(reports).headers["x-rostra-reason"])
    shop.apps["new"].status = itertools.cycle((200,) if is_healthy else (200, 500)).__next__
    flags = "-auto", "-step=50", "-every=3s", "-min-requests=5"
    with calling(shop.web, 0.02), calling(reports) as denied:
        done = shop.agent.rostra("traffic", "shift", "api", "v2", "100%", *flags)
    shop.agent.api.done("/v1/agent/service/deregister/reports")
    assert denied.total() > 0
    assert {"a", "b", "new"} & set(denied) == set()
    assert "from reports" not in done.out
    if is_healthy:
        assert done.status == 0, done
        assert re.search(r"passed step 2 of 2: .*0.00% failed.*\n  not counted: \d+ denied \(reports: ", done.out), done
    else:
        assert done.status == 2, done
        assert re.search(r"rolled back: \d+ of .*; limit 1%\)\n  from web: \d+ failed \(HTTP 500: ", done.out), done
    reaches(shop.web, *(("new",) if is_healthy else ("a", "b")))


@pytest.mark.parametrize(
    ("command", "status"), [("shift apj v2 10%", 1), ("status apj", 0), ("rollback apj", 1), ("fault apj -stop", 0)]
)
def test_traffic_commands_point_out_an_unknown_service(running: Shop, command: str, status: int) -> None:
    done = running.agent.rostra("traffic", *command.split())
    assert done.status == status, done
    assert 'no such service: apj; did you mean "api"' in done.err, done


def test_failures_from_before_a_shift_do_not_count_against_it(shop: Shop) -> None:
    shop.agent.said("traffic", "shift", "api", "v2", "50%")
    eventually("the leader has stats", lambda: shop.agent.api.get("/v1/connect/traffic/api").json()["Counts"])
    shop.agent.said("config", "delete", "-kind=service-splitter", "-name=api")
    shop.show("Routes")
    reaches(shop.web, "new", x_user="ada")
    shop.apps["new"].status = itertools.cycle((200, 500)).__next__
    assert counted(shop.web, 40, x_user="ada")[500] == 20
    shop.apps["new"].status = lambda: 200
    with calling(shop.web):
        shop.agent.said("traffic", "shift", "api", "v2", "10%", "-auto", "-every=3s", "-min-requests=1")


def test_the_check_names_the_first_broken_link(shop: Shop) -> None:
    def broken(service: str = "web") -> list[str]:
        return re.findall("FAIL +([^:]+):.*\n +Fix", shop.agent.rostra("mesh", "check", service).out)

    assert "returned 200 from the application" in shop.agent.said("mesh", "check", "web")
    assert broken("wep") == ["registration"]
    write(shop.agent, *example("Fault injection", {"/pay": "/"}))
    reaches(shop.web, 418)
    eventually("the request fails", lambda: broken() == ["request to api"])
    shop.health("fail", "a", "b")
    eventually("nobody is healthy", lambda: broken() == ["endpoints of api"])
    write(shop.agent, intentions("api", web="deny"))
    eventually("it is denied", lambda: broken() == ["intention web => api"])


def test_tcp_upstream_keeps_its_connections_during_another_upstreams_handover(shop: Shop) -> None:
    agent = shop.agent
    tcp = [entry("service-defaults", name, Protocol="tcp") for name in ("db", "spare")]
    write(agent, *tcp)
    with closing(EchoServer(agent.host, "db")) as db:
        serve(agent, "db", SimpleNamespace(name="db", host=db.host, port=db.port))
        to_db, to_spare = caller(agent, "mixed", "db", "spare")
        eventually("db greets", lambda: heard(to_db) == b"db")
        with socket.create_connection(to_db, 60) as kept:
            assert kept.recv(2) == b"db"
            eventually("no Envoy is on the way", lambda: "x-request-id" not in ask(to_spare).json()["headers"])
            write(agent, entry("service-defaults", "spare", Protocol="http"))
            eventually("Envoy is", lambda: "x-forwarded-client-cert" in ask(to_spare).json()["headers"])
            kept.sendall(b"!")
            assert kept.recv(1) == b"!"
    assert status(agent, "mixed")["Engines"] == ["builtin", "envoy"]
    for name in ("db", "mixed"):
        agent.api.done(f"/v1/agent/service/deregister/{name}")


def test_counters_have_the_tags_of_consuls_dashboards(shop: Shop) -> None:
    page = shop.agent.host, free_port(shop.agent.host)
    (at,) = caller(
        shop.agent, "seen", "api", envoy_prometheus_bind_addr="{}:{}".format(*page), envoy_stats_tags=["team=x"]
    )
    reaches(at, "a", "b")
    of_api = re.compile(r'^envoy_cluster_upstream_rq_total\{(.*"api".*)\}', re.MULTILINE)
    (line,) = eventually("the page has them", lambda: of_api.findall(ask(page, "/metrics").text), every_s=0.2)
    tags = dict(re.findall(r'(\w+)="([^"]*)"', line))
    wanted = {"source_service": "seen", "destination_service": "api", "destination_service_subset": "v1"}
    wanted |= {"destination_datacenter": "dc1", "destination_target": "v1.api.default.dc1"}
    assert {name: tags[f"consul_{name}"] for name in wanted} == wanted
    assert tags["team"] == "x"
    assert ask(page, "/config_dump").status == 404
    shop.agent.api.done("/v1/agent/service/deregister/seen")


def test_unknown_keys_warn_and_a_registration_cannot_enable_escape_hatches(shop: Shop) -> None:
    config = {"local_request_timout_ms": 1, "max_inbound_connections": "many", "envoy_local_cluster_json": "{}"}
    sidecar = {"Port": free_port(shop.agent.host), "Proxy": {"Config": config}}
    answer = shop.agent.api.put("/v1/agent/service/register", {"Name": "odd", "Connect": {"SidecarService": sidecar}})
    typo, kind = json.loads(answer.headers["X-Rostra-Warnings"])
    assert 'did you mean "local_request_timeout_ms"' in typo
    assert "must be a whole number" in kind
    eventually("it is told", lambda: "proxy.escape_hatches" in status(shop.agent, "odd")["Problems"][0])
    shop.agent.api.done("/v1/agent/service/deregister/odd")


# -- the corners of HTTP ----------------------------------------------------------------------------------------------


@pytest.mark.smoke
async def test_a_websocket_goes_through_and_outlives_a_change_of_routes_and_intentions(shop: Shop) -> None:
    async with aiohttp.ClientSession() as session, session.ws_connect("http://{}:{}/ws".format(*shop.web)) as ws:
        shop.show("Routes", intentions("api", batch="deny"))
        reaches(shop.web, "new", x_user="ada")
        await ws.send_str("hello")
        assert await ws.receive_str() == "HELLO"


@pytest.mark.parametrize("megabytes", [32, pytest.param(1024, marks=pytest.mark.long)])
def test_large_bodies_stream_through(shop: Shop, megabytes: int) -> None:
    write(shop.agent, entry("service-router", "api", Routes=[{"Destination": {"RequestTimeout": "600s"}}]))
    shop.told('"600s"')
    with closing(HTTPConnection(*shop.web, timeout=120)) as connection:
        connection.request("POST", "/", itertools.repeat(os.urandom(1 << 20), megabytes))
        assert json.load(connection.getresponse())["size"] == megabytes << 20
        connection.request("GET", f"/megabytes?{megabytes}")
        assert sum(map(len, iter(partial(connection.getresponse().read, 1 << 20), b""))) == megabytes << 20


POST = b"POST / HTTP/1.1\r\nhost: x\r\n"
OK = b"HTTP/1.1 200 OK\r\n"
CHUNKS = b"transfer-encoding: chunked\r\n\r\n2\r\nhi\r\n"
TRAILER = b"0\r\nx-sum: 1\r\n\r\n"
#: Client and application take turns: what one sends, and what the other has to get of it. None closes.
TALKS: dict[str, list[tuple[bytes | None, bytes | None]]] = {
    "continue": [
        (POST + b"expect: 100-continue\r\ncontent-length: 4\r\n\r\n", b"expect: 100-continue"),
        (b"HTTP/1.1 100 Continue\r\n\r\n", b" 100 "),
        (b"body", b"body"),
        (OK + b"content-length: 0\r\n\r\n", OK),
    ],
    "trailers": [(POST + CHUNKS + TRAILER, b"hi\r\n" + TRAILER), (OK + CHUNKS + TRAILER, b"hi\r\n" + TRAILER)],
    "head": [(b"HEAD / HTTP/1.1\r\nhost: x\r\n\r\n", b"HEAD /"), (OK + b"content-length: 9\r\n\r\n", b"length: 9")],
    "1.0": [(b"GET / HTTP/1.0\r\n\r\n", b"GET /"), (OK + b"content-length: 2\r\n\r\nhi", b"\r\n\r\nhi")],
    "early": [(POST + CHUNKS, b"hi\r\n"), (b"HTTP/1.1 413 No\r\ncontent-length: 0\r\n\r\n", b" 413 ")],
    "the application resets": [(POST + b"\r\n", b"POST"), (OK + CHUNKS, b"hi\r\n"), (b"", b""), (None, None)],
    "the client resets": [(POST + CHUNKS, b"hi\r\n"), (b"", b""), (None, None)],
}


@pytest.mark.parametrize("talk", TALKS)
def test_http_edge_cases_pass_both_proxies(running: Shop, talk: str) -> None:
    agent = running.agent
    name = re.sub(r"\W", "-", talk)
    with socket.create_server((agent.host, 0)) as listener:
        listener.settimeout(60)
        public = serve(agent, name, SimpleNamespace(name=name, host=agent.host, port=listener.getsockname()[1]))
        (at,) = caller(agent, "talker", name)
        running.told(str(public[1]), "talker")
        for one in (public, at):
            eventually("it listens", partial(socket.create_connection, one)).close()
        ends = [socket.create_connection(at, 60)]
        for i, (sent, wanted) in enumerate(TALKS[talk]):
            ends[i % 2].close() if sent is None else ends[i % 2].sendall(sent)
            ends += [] if i else [listener.accept()[0]]
            other = ends[1 - i % 2]
            got = b""
            other.settimeout(60)
            while (wanted is None or wanted not in got) and (more := other.recv(4096)):
                got += more
            assert got == b"" if wanted is None else wanted in got  # a body that was cut must not look whole
        for end in ends:
            end.close()
    for service in (name, "talker"):
        agent.api.done(f"/v1/agent/service/deregister/{service}")


def test_grpc_streams_and_is_retried_by_its_status(shop: Shop) -> None:
    grpc = pytest.importorskip("grpc")
    calls = []

    def count(request: bytes, context: Any) -> Iterator[bytes]:
        calls.append(request)
        if request == b"flaky" and calls.count(request) < 3:
            context.abort(grpc.StatusCode.UNAVAILABLE, "later")
        yield from (b"1", b"2")

    handler = grpc.method_handlers_generic_handler("t.T", {"Count": grpc.unary_stream_rpc_method_handler(count)})
    agent = shop.agent
    server = grpc.server(ThreadPoolExecutor(2), [handler])
    port = server.add_insecure_port(f"{agent.host}:0")
    server.start()
    patient = {'"api"': '"rpc"', '"2s"': '"30s"', '"10s"': '"90s"'}
    write(agent, *example("WebSocket, HTTP/2 and gRPC"), *example("Retries and timeouts", patient))
    serve(agent, "rpc", SimpleNamespace(name="rpc", host=agent.host, port=port))
    (at,) = caller(agent, "stub", "rpc")
    of_grpc = {"content_type": "application/grpc", "te": "trailers"}
    eventually("it answers", lambda: not ask(at, "/t.T/None", "POST", **of_grpc).headers["x-rostra-reason"])
    with grpc.insecure_channel("{}:{}".format(*at), [("grpc.enable_http_proxy", 0)]) as channel:
        assert list(channel.unary_stream("/t.T/Count")(b"flaky", timeout=60)) == [b"1", b"2"]
    assert calls == [b"flaky"] * 3
    eventually("its messages are counted", lambda: "grpc_response_message_count" in agent.api.get(METRICS).text)
    write(agent, entry("service-defaults", "rpc", Protocol="http2"))
    told = partial(agent.api.get, "/v1/agent/connect/envoy/config/stub-sidecar-proxy")
    eventually("it is plain HTTP/2", lambda: "grpc_stats" not in told().text and is_current(status(agent, "stub")))
    with grpc.insecure_channel("{}:{}".format(*at), [("grpc.enable_http_proxy", 0)]) as channel:
        assert list(channel.unary_stream("/t.T/Count")(b"", timeout=60, wait_for_ready=True)) == [b"1", b"2"]
    server.stop(0).wait()

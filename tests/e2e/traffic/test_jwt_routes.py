"""With a real Envoy: a JWT rule affects only its own requests, and outlasts an outage of the identity provider."""

import base64
import http.client
import json
import tempfile
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from threading import Event
from typing import Any

import pytest

from tests.support.identity_provider import Provider, running_provider
from tests.support.mesh.jwt import FORWARDED, requiring, route
from tests.support.mesh_entries import all_http, entry, intentions, permission
from tests.support.processes import Agent, Processes, eventually, free_port
from tests.support.traffic import ONE_THREAD, App, At, ask, caller, needs_envoy, reaches, serve, status, who, write

pytestmark = [pytest.mark.e2e, pytest.mark.slow, needs_envoy]


def staff_only(*names: str) -> Any:
    """Return intentions by which `web` needs a JWT for /staff, apart from /staff/help."""
    permissions = [
        permission("allow", PathExact="/staff/help"),
        permission("allow", PathPrefix="/staff") | requiring(*names),
        permission("deny", PathPrefix="/staff"),
    ]
    return intentions("api", web=permissions)


@dataclass
class Site:
    """`web` and `batch` are upstream listeners for `api`. `first` and `second` are the ports of an API gateway."""

    agent: Agent
    issuer: Provider
    web: At
    batch: At
    first: At
    second: At

    def provider(self, name: str, **fields: Any) -> Any:
        keys = {"Remote": {"URI": f"{self.issuer.url}/{name}", "CacheDuration": "1s" if name == "one" else "5m"}}
        usual = {"Issuer": name, "JSONWebKeySet": keys, "Forwarding": {"HeaderName": "x-claims"}}
        return entry("jwt-provider", name, **usual | fields)

    def token(self, name: str) -> str:
        return "Bearer " + self.issuer.signed(iss=name)

    def received(self, at: At, path: str, name: str) -> tuple[bool, list[str]]:
        """Send a token and a forged payload. Return whether the token arrives, and the issuer in each payload."""
        forged = base64.b64encode(b'{"iss": "forged"}').decode()
        answer = ask(at, path, authorization=self.token(name), x_claims=forged)
        assert answer.status == 200, answer.headers
        headers = answer.json()["headers"]
        assert not [one for one in headers if one.startswith("x-rostra")]
        payloads = [json.loads(base64.urlsafe_b64decode(one + "==")) for one in headers.get("x-claims", ())]
        return "authorization" in headers, [one["iss"] for one in payloads]

    @contextmanager
    def calling(self, at: At, path: str) -> Iterator[None]:
        """Send valid tokens on several connections. No request may fail, and no connection may be drained."""
        is_over = Event()
        token = self.token("one")

        def call() -> Counter[Any]:
            found = Counter[Any]()
            with closing(http.client.HTTPConnection(*at, timeout=60)) as connection:
                while not found or not is_over.wait(0.005):
                    answer = ask(connection, path, authorization=token)
                    found[answer.headers["x-rostra-reason"] or answer.headers["connection"] or who(answer)] += 1
            return found

        with ThreadPoolExecutor() as pool:
            calls = [pool.submit(call) for _ in range(4)]
            try:
                yield
            finally:
                is_over.set()
        assert set(sum((one.result() for one in calls), Counter())) == {"api"}


@pytest.fixture(scope="module")
def running(module_processes: Processes) -> Iterator[Site]:
    agent = module_processes.dev("site", ONE_THREAD)
    write(agent, all_http())
    with running_provider() as issuer, closing(App(agent.host, "api")) as app:
        serve(agent, "api", app)
        agent.api.done("/v1/agent/service/register", {"Name": "edge", "Kind": "api-gateway"})
        ports = [(agent.host, free_port(agent.host)) for _ in range(2)]
        yield Site(agent, issuer, *caller(agent, "web", "api"), *caller(agent, "batch", "api"), *ports)


@pytest.fixture
def site(running: Site) -> Site:
    running.issuer.responses.clear()
    listeners = [{"Name": name, "Port": getattr(running, name)[1], "Protocol": "http"} for name in ("first", "second")]
    gateway = entry("api-gateway", "edge", Listeners=listeners)
    providers = map(running.provider, ("one", "two"))
    write(running.agent, all_http(), gateway, route("first"), route("second"), *providers, only=True)
    for at in (running.web, running.batch, running.first, running.second):
        reaches(at, "api", path="/staff")
    eventually("all is applied", lambda: all(status(running.agent, one)["Envoy"]["Current"] for one in ("api", "edge")))
    return running


def test_gateway_rule_leaves_other_routes_and_ports_alone(site: Site) -> None:
    write(site.agent, route("first", staff=requiring("one")))
    reaches(site.first, 401, path="/staff")
    assert site.received(site.first, "/staff", "one") == (False, ["one"])
    assert site.received(site.first, "/", "one") == (True, [])
    assert site.received(site.second, "/staff", "one") == (True, [])


def test_sidecar_rule_leaves_the_token_of_other_paths_and_callers(site: Site) -> None:
    with site.calling(site.web, "/staff"):
        reaches(site.web, "api")
        write(site.agent, staff_only("one"))
        reaches(site.web, 403, path="/staff")
    for path in ("/staff", "/staff/a?b", "//staff"):
        assert site.received(site.web, path, "one") == (False, ["one"])
    for at, path in ((site.web, "/"), (site.web, "/staff/help"), (site.batch, "/staff")):
        assert site.received(at, path, "unknown") == (True, [])  # batch still has a connection from before the rule
        assert site.received(at, path, "one") == (True, ["one"])


def test_forwarding_does_not_depend_on_the_order_of_providers(site: Site) -> None:
    write(site.agent, staff_only("one", "two"), route("first", staff=requiring("one", "two"), b=requiring("two")))
    reaches(site.web, 403, path="/staff")
    reaches(site.first, 401, path="/staff")
    for name in ("one", "two"):
        assert site.received(site.web, "/staff", name) == (False, [name])
        assert not site.received(site.first, "/staff", name)[0]
    assert ask(site.first, "/b", authorization=site.token("one")).status == 401
    write(site.agent, site.provider("one", Locations=FORWARDED))
    eventually("Forward applies", lambda: site.received(site.web, "/staff", "one") == (True, ["one"]))
    assert site.received(site.web, "/staff", "two") == (False, ["two"])


def test_forwarded_token_satisfies_the_gateway_and_the_sidecar(site: Site) -> None:
    everyone = intentions("api", any="allow", batch="allow") | requiring("one")
    write(site.agent, site.provider("one", Locations=FORWARDED), everyone, route("first", staff=requiring("one")))
    reaches(site.first, 401, path="/staff")
    reaches(site.first, 403)
    assert site.received(site.first, "/staff", "one") == (True, ["one"])


def test_changing_rules_and_providers_drains_no_connection_of_a_gateway(site: Site) -> None:
    """The port has a rule on paths throughout, because its first one changes the listener."""
    write(site.agent, route("first", staff={}))
    eventually("paths are normalized", lambda: ask(site.first, "/a/./b").json()["path"] == "/a/b")
    with site.calling(site.first, "/staff"), site.calling(site.second, "/"):
        write(site.agent, route("first", staff=requiring("one")))
        reaches(site.first, 401, path="/staff")
        write(site.agent, site.provider("one", Locations=FORWARDED))
        eventually("Forward applies", lambda: site.received(site.first, "/staff", "one")[0])
        write(site.agent, route("first", staff={}))
        reaches(site.first, "api", path="/staff")


def test_first_rule_accepts_a_valid_token_on_an_idle_connection(site: Site) -> None:
    write(site.agent, intentions("api", any="allow") | requiring("one"))
    reaches(site.web, 403)
    assert site.received(site.batch, "/", "one") == (False, ["one"])


def test_rejected_provider_is_reported_until_its_file_exists(site: Site) -> None:
    with tempfile.TemporaryDirectory() as directory:
        file = Path(directory, "keys")
        file.parent.chmod(0o755)  # Envoy has another user
        local = site.provider("one", JSONWebKeySet={"Local": {"Filename": str(file)}})
        write(site.agent, local, route("first", staff=requiring("one")))
        eventually("the lasting problem is logged", lambda: f"{file}. The file must exist" in site.agent.process.log)
        assert [ask(site.first, path).status for path in ("/", "/staff")] == [200, 401]
        file.write_text(json.dumps(site.issuer.respond("/jwks", {}, {})[1]))
        file.chmod(0o644)
        reaches(site.first, "api", path="/staff", authorization=site.token("one"))


def test_last_keys_outlast_an_outage_that_diagnostics_name(site: Site) -> None:
    agent = site.agent
    write(agent, staff_only("one", "two"), route("first", staff=requiring("one")))
    reaches(site.web, 403, path="/staff")
    reaches(site.first, 401, path="/staff")
    fetches = site.issuer.count("/one")
    eventually("the keys are refreshed", lambda: site.issuer.count("/one") >= fetches + 4)
    site.issuer.responses["/one"] = 503, b""
    for service in ("api", "edge"):
        (problem,) = eventually("the outage is seen", lambda name=service: status(agent, name)["Problems"], 30)
        assert f"jwt-provider one from {site.issuer.url}/one" in problem
        assert "error status" in problem
    write(agent, route("first", staff=requiring("one"), more=requiring("one")))
    reaches(site.first, 401, path="/more")
    for at in (site.web, site.first):
        reaches(at, "api", path="/staff", authorization=site.token("one"))
    assert not status(agent, "web")["Problems"]
    gauges = [one for one in agent.api.get("/v1/agent/metrics").json()["Gauges"] if "jwks" in one["Name"]]
    assert [one["Labels"]["provider"] for one in gauges if one["Value"]] == ["one", "one"]
    checked = agent.rostra("mesh", "check", "api")
    assert checked.status != 0
    assert "jwt-provider one" in checked.out
    eventually("it is logged", lambda: "cannot fetch the keys" in agent.process.log)
    site.issuer.responses.clear()
    eventually("the outage is over", lambda: not any(status(agent, one)["Problems"] for one in ("api", "edge")), 30)

"""With a real Envoy: a rejected resource harms only the changed rule, also after reloads and restarts."""

import base64
import http.client
import json
import signal
from collections import Counter
from contextlib import ExitStack, closing, contextmanager
from functools import partial

import jwt
import pytest

from tests.support.mesh.gateway_files import issue, served
from tests.support.mesh_entries import all_http, entry, intentions, permission
from tests.support.processes import REPO, ROSTRA, EchoServer, eventually, free_port, gone, new_host, send
from tests.support.repeating import repeating
from tests.support.traffic import (
    ONE_THREAD,
    App,
    ask,
    caller,
    envoys_below,
    heard,
    needs_envoy,
    serve,
    who,
    write,
)

pytestmark = [pytest.mark.e2e, pytest.mark.slow, needs_envoy]
SECRET = b"s" * 33
KEYS = {"keys": [{"kty": "oct", "alg": "HS256", "k": base64.b64encode(SECRET).decode()}]}
TOKEN = "Bearer " + jwt.encode({"aud": "shop"}, SECRET)
GOOD_KEYS = {"Local": {"JWKS": base64.b64encode(json.dumps(KEYS).encode()).decode()}}
WAIT_S = 30


def rule(path, provider="", match="prefix"):
    filters = {"JWT": {"Providers": [{"Name": provider}]}} if provider else {}
    return {"Matches": {"Path": {"Match": match, "Value": path}}, "Filters": filters, "Services": {"Name": "api"}}


def route(name, *rules):
    return entry("http-route", name, Parents={"Name": "edge"}, Hostnames=[f"{name}.test"], Rules=rules)


def outcome(call):
    try:
        return call()
    except (OSError, http.client.HTTPException) as error:
        return type(error).__name__


class Site:
    """One host with a gateway and sidecars. `calls` has each kind of call, with the result that it must have."""

    def __init__(self, processes, stack):
        self.processes = processes
        self.data = processes.directory / "data"
        self.rejects_more = processes.directory / "rejects-more"
        self.host = host = new_host()
        self.start_unit()
        processes.env["PYTHONPATH"] = str(REPO / "tests/support/rejecting")
        processes.env["REJECTS_MORE"] = str(self.rejects_more)
        flags = ONE_THREAD, "-hcl=proxy { shared = true }"
        self.agent = agent = processes.server("s1", *flags, data_dir=self.data, host=host)
        self.edge = host, free_port(host)
        self.listener = {"Name": "http", "Protocol": "http", "Port": self.edge[1]}
        write(
            agent,
            all_http(),
            entry("service-defaults", "db", Protocol="tcp"),
            entry("api-gateway", "edge", Listeners=[self.listener]),
            entry("jwt-provider", "first", JSONWebKeySet=GOOD_KEYS),
            route("www", rule("/"), rule("/staff", "first"), rule("/later.*", match="regex")),
            route("shop", rule("/")),
            intentions("api", web=[permission("allow", PathPrefix="/")], batch="allow", edge="allow"),
            intentions("db", any="deny", web="allow"),
        )
        serve(agent, "api", stack.enter_context(closing(App(host, "api"))))
        database = stack.enter_context(closing(EchoServer(host, "db")))
        database.name = "db"
        serve(agent, "db", database, Config={"engine": "envoy"})
        self.web, self.database = caller(agent, "web", "api", "db", engine="envoy")
        (self.batch,) = caller(agent, "batch", "api")
        agent.api.done("/v1/agent/service/register", {"Name": "edge", "Kind": "api-gateway"})
        self.calls = {
            "another host": (self.get(self.edge, "/", host="www.test"), "api"),
            "an expression": (self.get(self.edge, "/later", host="www.test"), "api"),
            "another provider": (self.get(self.edge, "/staff", host="www.test", authorization=TOKEN), "api"),
            "no token": (self.get(self.edge, "/staff", host="www.test"), 401),
            "another rule of the host": (self.get(self.edge, "/", host="shop.test"), "api"),
            "another caller": (self.get(self.web, "/"), "api"),
            "another path of the caller": (self.get(self.batch, "/open"), "api"),
            "TCP": (partial(heard, self.database), b"db"),
        }
        self.wait_until_serving()

    @staticmethod
    def get(at, path, **headers):
        return lambda: who(ask(at, path, **headers))

    def start_unit(self):
        command = [*ROSTRA, "connect", "proxies", f"-data-dir={self.data}", f"-bind={self.host}"]
        self.unit = self.processes.start(command)
        eventually("the unit runs", (self.data / "proxies.lock").exists, WAIT_S)

    def wrong_results(self):
        results = {name: (outcome(call), expected) for name, (call, expected) in list(self.calls.items())}
        return [(name, result) for name, (result, expected) in results.items() if result != expected]

    def wait_until_serving(self):
        def look():
            assert self.wrong_results() == []
            return True

        eventually("all calls have their result", look, WAIT_S, 0.1)

    @contextmanager
    def without_wrong_results(self):
        """Make all calls, on new connections, for the time of the block."""
        wrong = Counter()
        with repeating(lambda: wrong.update(self.wrong_results()), pause_s=0.02):
            yield
        assert wrong == {}

    def reports(self, *texts):
        def look():
            problems = str([one["Problems"] for one in self.agent.api.get("/v1/agent/connect/proxies").json()])
            assert [text for text in texts if text not in problems] == [], problems
            return True

        eventually("the problems are reported", look, WAIT_S, 0.2)

    def refusing_proxies(self):
        """Return the proxies that `doctor` on a server and the web UI list as refusing traffic."""
        problems = self.agent.api.get("/v1/internal/refused-traffic").json()["Problems"]
        return {one["ServiceID"] for one in problems if one["Status"] == "critical"}

    def reload(self):
        expected = self.takeovers() + 2
        self.unit.send(signal.SIGHUP)
        eventually("both Envoys have taken over", lambda: self.takeovers() == expected, WAIT_S)

    def takeovers(self):
        return self.unit.log.count("Envoy has taken over")

    def restart_agent(self):
        self.agent.process.stop()
        self.processes.restart(self.agent)


@pytest.fixture
def site(processes):
    with ExitStack() as stack:
        yield Site(processes, stack)
        assert "Traceback" not in processes.logs()


def reject_every_type(site):
    """Write changes that Envoy rejects, and return the diagnostics to expect."""
    batch = [permission("deny", PathRegex="/secret/(poison|key)", Methods=["POST"]), permission("deny", PathExact="/x")]
    shop = rule("/"), rule("/admin/(poison|users)", "first", "regex"), rule("/new", "second")
    routed = {"Match": {"HTTP": {"PathRegex": "/poison"}}, "Destination": {"NumRetries": 1}}
    write(
        site.agent,
        intentions("api", web=[permission("allow", PathPrefix="/")], batch=batch, edge="allow"),
        intentions("db", any="deny", web="allow", poison="allow", unmatchable="allow"),
        entry("jwt-provider", "second", JSONWebKeySet={"Local": {"Filename": "/no/such/file"}}),
        route("shop", *shop),
        entry("service-router", "api", Routes=[routed]),
        entry("service-resolver", "api", ConnectTimeout="7.777s"),
        entry("api-gateway", "edge", Listeners=[site.listener | {"MaxRequestHeadersKB": 77}]),
    )
    sidecar = {"Service": "db-proxy", "Kind": "connect-proxy", "Port": 1, "Proxy": {"DestinationServiceName": "db"}}
    site.agent.api.done("/v1/catalog/register", {"Node": "odd", "Address": "127.77.77.77", "Service": sidecar})
    return (
        "the endpoint db.default",
        "the intention batch => api",
        "the secret callers:db",
        "the extension public_listener",
        "jwt-provider/second",
        "http-route/shop Rules[1]",
        "service-router/api Routes[0]",
        "the cluster api.default",
        "Check service-resolver/api",
        "the listener ingress",
        "Check api-gateway/edge",
    )


@pytest.mark.long
def test_rejections_of_every_type_fail_no_other_call_through_reloads_and_restarts(site):
    with site.without_wrong_results():
        diagnostics = reject_every_type(site)
        site.reports(*diagnostics)
    site.calls |= {
        "the rejected deny": (lambda: who(ask(site.batch, "/secret/key", "POST")), 403),
        "another new deny": (site.get(site.batch, "/x"), 403),
        "the rejected JWT rule": (site.get(site.edge, "/admin/users", host="shop.test"), 503),
        "the rejected provider": (site.get(site.edge, "/new", host="shop.test", authorization=TOKEN), 401),
    }
    site.wait_until_serving()
    refusing = {"edge", "api-sidecar-proxy", "db-sidecar-proxy"}
    eventually("the servers know", lambda: site.refusing_proxies() == refusing, WAIT_S)

    # This connection keeps a draining process, which acknowledges every listener without loading it.
    with site.without_wrong_results(), closing(http.client.HTTPConnection(*site.edge)) as idle:
        idle.request("GET", "/", headers={"Host": "www.test"})
        idle.getresponse().read()
        site.reload()
        site.restart_agent()
        site.reload()
        site.reports(*diagnostics)

    envoys = envoys_below(site.unit.pid)
    for pid in envoys:
        send(pid, signal.SIGKILL)
    eventually("Envoy has ended", lambda: gone(envoys))
    site.wait_until_serving()

    site.unit.stop()
    site.restart_agent()
    site.start_unit()
    site.wait_until_serving()
    site.reports(*diagnostics)


def test_tcp_service_refuses_a_denied_caller_even_if_both_of_its_checks_are_rejected(site):
    def change(*diagnostics, **sources):
        write(site.agent, intentions("db", any="deny", **sources))
        site.reports(*diagnostics)

    def reaches_db():
        return outcome(partial(heard, site.database)) == b"db"

    change()
    eventually("nobody is allowed", lambda: not reaches_db(), WAIT_S)
    write(site.agent, intentions("db", any="allow"))
    eventually("all are allowed", reaches_db, WAIT_S)
    with site.without_wrong_results():
        change("the secret callers:db", web="allow", poison="allow")

    change("the extension public_listener", "the affected traffic is refused", poison="allow", unmatchable="allow")
    eventually("web is refused", lambda: not reaches_db(), WAIT_S)

    change(web="allow", poison="allow")
    eventually("the RBAC filter decides again", reaches_db, WAIT_S)


@pytest.mark.long
def test_successor_that_rejects_what_its_predecessor_accepts_gets_no_connection(site):
    site.rejects_more.touch()
    with site.without_wrong_results():
        site.unit.send(signal.SIGHUP)
        site.reports("http-route/www Rules[2]", "the previous one keeps serving")
        assert site.takeovers() == 1  # that of the sidecars
        assert site.refusing_proxies() == set()
        write(site.agent, route("www", rule("/"), rule("/staff", "first")))
        eventually("the gateway's successor has taken over", lambda: site.takeovers() == 2, WAIT_S)


@pytest.mark.long
def test_rejected_certificate_does_not_close_the_port_for_the_others(site):
    def use(*certificates):
        tls = {"Certificates": [{"Kind": one["Kind"], "Name": one["Name"]} for one in certificates]}
        secured = {"Name": "https", "Protocol": "http", "Port": at[1], "TLS": tls}
        write(site.agent, *certificates, entry("api-gateway", "edge", Listeners=[site.listener, secured]))

    at = site.host, free_port(site.host)
    site.processes.directory.chmod(0o755)  # Envoy has another user
    files = issue(site.processes.directory / "files", 90)
    pems = {"Certificate": (files / "cert").read_text(), "PrivateKey": (files / "key").read_text()}
    good = entry("inline-certificate", "good", **pems)
    use(good)
    eventually("TLS is served", lambda: served(at) == 90, WAIT_S)
    (files / "key").write_text("no key")
    use(good, entry("file-system-certificate", "broken", Certificate=f"{files}/cert", PrivateKey=f"{files}/key"))
    site.reports("file-system-certificate:broken")
    eventually("the other certificate is served", lambda: served(at) == 90, WAIT_S)
    site.calls["TLS"] = partial(served, at), 90
    with site.without_wrong_results():
        site.reload()

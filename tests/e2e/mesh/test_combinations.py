"""The mesh's core scenario on real proxies, under a pairwise selection of features.

`web` is allowed, and `reports` is denied. CI runs a few selections, and the release tier runs all.
"""

import os
import shutil
import socket
import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import partial

import pytest

from tests.support.combinations import SERVICES, Caller, Mesh, Selection, pairwise
from tests.support.identity_provider import running_provider
from tests.support.isolation import own_network
from tests.support.mesh_entries import entry, permission
from tests.support.network import run
from tests.support.processes import Processes, eventually
from tests.support.traffic import flow, needs_envoy, status, who, write

pytestmark = [pytest.mark.e2e, pytest.mark.netns, pytest.mark.slow, needs_envoy]

IN_CI = [
    Selection("linked", "builtin", "shared", "explicit", "direct", "current"),
    Selection("peered", "envoy", "shared", "transparent", "gateway", "old_caller"),
    Selection("single", "envoy", "own", "explicit", "direct", "old_destination"),
]
SELECTIONS = [pytest.param(one, id=str(one), marks=() if one in IN_CI else pytest.mark.long) for one in pairwise(IN_CI)]
ALLOW = {"Action": "allow"}


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    """Run the test in a network namespace that has only loopback, with a route for virtual IPs."""
    if os.geteuid() or not all(map(shutil.which, ("ip", "nft"))):
        pytest.skip("needs root, ip and nft")
    with ExitStack() as found:
        try:
            found.enter_context(own_network())
        except OSError as error:
            pytest.skip(str(error))
        run("ip", "-batch", "-", stdin="link set lo up\nroute add 240.0.0.0/4 dev lo src 127.0.0.1\n")
        yield found


@pytest.mark.parametrize("selection", SELECTIONS)
@pytest.mark.long
def test_core_scenario(selection: Selection, stack: ExitStack, processes: Processes) -> None:
    try:
        scenario = Scenario(Mesh(selection, processes, stack), stack)
        scenario.allow()
        scenario.deny()
        scenario.flows_name_the_denied_callers()
        scenario.diagnostics()
        scenario.canary()
        scenario.canary_at_the_calling_datacenter()
        scenario.l7_rule()
        scenario.jwt()
        scenario.close_on_deny()
        scenario.deny_everyone()
        scenario.gateway_was_on_the_path()
    finally:
        print(processes.logs())


class Scenario:
    """The steps of the scenario. Each applies to the callers of all sites."""

    def __init__(self, mesh: Mesh, stack: ExitStack) -> None:
        self.mesh = mesh
        self.selection = mesh.selection
        self.stack = stack
        for service in SERVICES:
            mesh.intend(service, web=ALLOW)
        self.allowed = mesh.callers("web")
        self.denied = mesh.callers("reports")

    def allow(self) -> None:
        for web in self.allowed:
            gets(web, 200)
            self._open(web).close()
        gets(self.allowed[0], "v1")

    def deny(self) -> None:
        for reports in self.denied:
            gets(reports, 503, "/denied")
            eventually("db is refused", lambda reports=reports: greeting(reports) == b"")
        self._never_arrived("/denied")

    def flows_name_the_denied_callers(self) -> None:
        server = self.mesh.server

        def is_named(reports: Caller) -> bool:
            assert reports.request("/denied").status == 503
            assert greeting(reports) == b""
            rows = server.api.get(f"/v1/connect/flows?denied&source={reports.source}").json()["Flows"]
            peer = "peer:far/" if reports.site and self.selection.sites == "peered" else ""
            assert [row["DeniedBy"] for row in rows] == [[f"{peer}* => {service}"] for service in SERVICES], rows
            return True

        for web in self.allowed:
            for service in SERVICES:
                flow(server, f"source={web.source}&by=destination,decision", Destination=service, Decision="allowed")
        for reports in self.denied:
            eventually(f"{reports.source} is named", partial(is_named, reports), 6, 0.3)
            flow(server, f"source={reports.source}", Destination="api", Failed=0, Blocked=True)
            rows = server.api.get(f"/v1/connect/flows?source={reports.source}&by=decision").json()["Flows"]
            assert [row["Decision"] for row in rows] == ["denied"]
            assert f"source={reports.source} destination=api" in self.mesh.back.process.log
        if self.mesh.far and self.selection.sites == "linked":
            for service in SERVICES:
                flow(self.mesh.far, "source=reports", Destination=f"peer:dc1/{service}", Failed=0, Blocked=True)
        assert "(unknown)" not in server.said("mesh", "edges")

    def diagnostics(self) -> None:
        for web, reports in zip(self.allowed, self.denied):
            passed = web.agent.rostra("mesh", "check", "web", "api")
            # Status 3: the command cannot send its test request to an upstream that has no port.
            has_port = web.site or self.selection.upstreams == "explicit"
            assert passed.status == (0 if has_port else 3), passed.out + passed.err
            failed = reports.agent.rostra("mesh", "check", "reports", "api")
            assert failed.status == 2, failed.out + failed.err
            assert "intention" in failed.out, failed.out + failed.err
        for agent in self.mesh.agents.values():
            proxies = agent.api.get("/v1/agent/connect/proxies").json()
            assert [problem for proxy in proxies for problem in proxy["Problems"]] == []
        if not self.mesh.has_terminating_gateway:
            assert status(self.mesh.back, "db")["Engines"] == [self.selection.tcp_engine]

    def canary(self) -> None:
        """A healthy version reaches 100% while the denied callers retry."""
        is_over = threading.Event()

        def keep_calling(caller: Caller) -> Counter[int]:
            statuses = Counter[int]()
            while not is_over.wait(0.1):
                statuses[caller.request().status] += 1
            return statuses

        flags = "-auto", "-step=50", "-every=3s", "-min-requests=5"
        with ThreadPoolExecutor(4) as pool:
            allowed = pool.map(keep_calling, self.allowed)
            denied = pool.map(keep_calling, self.denied)
            try:
                shift = self.mesh.server.rostra("traffic", "shift", "api", "v2", "100%", *flags)
            finally:
                is_over.set()
        assert shift.status == 0, shift.out + shift.err
        assert "denied (reports: " in shift.out, shift.out + shift.err
        assert sum(allowed, Counter()).keys() == {200}
        assert sum(denied, Counter()).keys() == {503}
        assert {who(self.allowed[0].request()) for _ in range(20)} == {"v2"}

    def canary_at_the_calling_datacenter(self) -> None:
        """A caller that only the other datacenter denies does not count against a split of its own datacenter."""
        far = self.mesh.far
        if not far or not {"linked", "explicit"} <= {*self.selection}:
            return
        subsets = self.mesh.server.api.get("/v1/config/service-resolver/api").json()["Subsets"]
        splitter = entry("service-splitter", "api", Splits=[{"ServiceSubset": name, "Weight": 50} for name in subsets])
        write(far, entry("service-resolver", "api", Subsets=subsets), splitter)

        def counted() -> set[tuple[str, int]]:
            self.denied[-1].request()
            return {
                (row["Source"], row["Failures"]) for row in far.api.get("/v1/connect/traffic/api").json()["Callers"]
            }

        assert eventually("the calls are counted", counted, 10, 0.2) == {("reports", 0)}

    def l7_rule(self) -> None:
        rules = [permission("deny", PathPrefix="/admin"), permission("allow", PathPrefix="/")]
        self.mesh.intend("api", web={"Permissions": rules})
        for web in self.allowed:
            gets(web, 403, "/admin")
            assert web.request("/admin/keys").status == 403
            assert web.request().status == 200
            row = flow(self.mesh.server, f"denied&source={web.source}&by=route", Route="/admin/keys")
            assert "web => api" in row["DeniedBy"][0]
            assert row["DeniedBy"][0].endswith("Permissions[0]")
        self._never_arrived("/admin/keys")

    def jwt(self) -> None:
        issuer = self.stack.enter_context(running_provider())
        keys = {"Remote": {"URI": f"{issuer.url}/jwks"}}
        write(self.mesh.server, entry("jwt-provider", "login", Issuer="login", JSONWebKeySet=keys))
        staff = permission("allow", PathPrefix="/staff") | {"JWT": {"Providers": [{"Name": "login"}]}}
        rules = [staff, permission("deny", PathPrefix="/staff"), permission("allow", PathPrefix="/")]
        self.mesh.intend("api", web={"Permissions": rules})
        valid = "Bearer " + issuer.signed(iss="login")
        expired = "Bearer " + issuer.signed(iss="login", exp=1)
        for web, reports in zip(self.allowed, self.denied):
            gets(web, 403, "/staff")
            gets(web, 200, "/staff", authorization=valid)
            assert web.request("/staff/pay", authorization=expired).status in (401, 403)
            assert reports.request("/staff/pay", authorization=valid).status == 503
            assert web.request().status == 200
        self._never_arrived("/staff/pay")

    def close_on_deny(self) -> None:
        self.mesh.intend("db", web=ALLOW, reports=ALLOW)
        closed = [self._open(reports) for reports in self.denied]
        kept = [self._open(web) for web in self.allowed]
        self.mesh.intend("db", web=ALLOW)
        for connection in closed:
            connection.settimeout(30)
            with suppress(ConnectionError):
                assert connection.recv(1) == b""
        for connection in kept:
            connection.sendall(b"?")
            assert connection.recv(1) == b"?"

    def deny_everyone(self) -> None:
        """A caller is also named if no service of its site is allowed."""
        if not self.mesh.far:
            return
        self.mesh.intend("api")
        eventually("web is denied", lambda: self.allowed[-1].request().status in (403, 503))
        reports = self.denied[-1]

        def denials() -> int:
            assert reports.request().status == 503
            return int(flow(self.mesh.server, f"source={reports.source}", Destination="api")["Denied"])

        before = denials()
        eventually("more denials are counted", lambda: denials() > before + 20, 10, 0.05)

    def gateway_was_on_the_path(self) -> None:
        if self.selection.path == "gateway":
            self.mesh.back.api.done("/v1/agent/service/deregister/gateway")
            eventually("db is unreachable", lambda: greeting(self.allowed[-1]) == b"", 10, 0.2)

    def _open(self, caller: Caller) -> socket.socket:
        def attempt() -> socket.socket:
            connection = self.stack.enter_context(caller.connect("db"))
            assert connection.recv(2) == b"db"
            return connection

        return eventually(f"{caller.source} reaches db", attempt, 10, 0.2)

    def _never_arrived(self, path: str) -> None:
        assert not any(app.seen[path] for app in self.mesh.apps)


def gets(caller: Caller, wanted: int | str, path: str = "/", **headers: str) -> None:
    """Wait until enough requests in a row to reach every instance get this status, or reach this version."""

    def look() -> bool:
        for _ in range(6):
            response = caller.request(path, **headers)
            assert wanted in (response.status, who(response)), f"{response.status} {response.text}"
        return True

    eventually(f"{caller.source} gets {wanted} for {path}", look, 10, 0.2)


def greeting(caller: Caller) -> bytes:
    """Return what `db` sends first, or nothing if the proxy closes the connection."""
    with suppress(ConnectionResetError), caller.connect("db") as connection:
        return connection.recv(2)
    return b""

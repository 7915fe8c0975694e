"""The flow log of a cluster with ACLs: real proxies of both kinds, on two hosts whose agents use different servers."""

import itertools
import json
import socket
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from http.client import HTTPConnection
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest

from rostra.mesh.flows import Flow
from rostra.mesh.plan import Policy
from rostra.mesh.replay import judged
from tests.support.mesh_entries import by_key, entry, intentions, permission
from tests.support.processes import ROSTRA, Agent, EchoServer, ProcessCluster, Processes, eventually
from tests.support.traffic import App, At, ask, caller, counted, flow, heard, needs_envoy, reaches, serve, status, write

pytestmark = [pytest.mark.slow, pytest.mark.e2e, needs_envoy]

OF_WEB = [
    permission("deny", PathPrefix="/admin"),
    permission("allow", PathExact="/users/me"),
    permission("deny", PathPrefix="/users/", Methods=["DELETE"]),
    permission("allow", PathPrefix="/", Methods=["GET", "DELETE"]),
]
AGAIN = {"Match": {"HTTP": {"PathPrefix": "/again"}}, "Destination": {"NumRetries": 1, "RetryOnStatusCodes": [500]}}
ENTRIES = (
    entry("service-defaults", "api", Protocol="http"),
    entry("service-resolver", "api", DefaultSubset="v1", Subsets={"v1": {"Filter": "Service.Meta.version == v1"}}),
    entry("service-router", "api", Routes=[AGAIN]),
    intentions("api", web=OF_WEB, batch="deny", shop="allow", fuzz=OF_WEB),
    intentions("db", web="allow", shop="allow"),
)


@dataclass
class Mesh:
    """`front` has the callers, each of which reaches `api` and `db` of `back` at the two addresses in `of`."""

    cluster: ProcessCluster
    app: App
    of: dict[str, list[At]]

    @property
    def front(self) -> Agent:
        return self.cluster.agents["front"]

    def row(self, query: str, **wanted: Any) -> Any:
        return flow(self.front, query, **wanted)

    def says(self, command: str, *texts: str, status: int = 0) -> str:
        """Waits for these texts: a busy host may be silent once."""

        def look() -> str:
            done = self.front.rostra(*command.split())
            assert done.status == status, done
            assert [text for text in texts if text not in done.out] == [], done
            return done.out

        return eventually(command, look, 15, 0.2)


@pytest.fixture(scope="module")
def mesh(module_processes: Processes) -> Iterator[Mesh]:
    secret = uuid.uuid4()
    tokens = f'tokens {{ initial_management = "{secret}", default = "{secret}" }}'
    flag = f'-hcl=acl {{ enabled = true, default_policy = "deny", {tokens} }}'
    cluster = ProcessCluster(module_processes, ("front", "back", "third"), (), flag)
    cluster.start("front", "back", "third")
    cluster.wait_until_healthy()
    front = cluster.agents["front"]
    back = cluster.agents["back"]
    write(front, *ENTRIES)
    with closing(App(back.host, "a")) as app, closing(EchoServer(back.host, "db")) as db:
        serve(back, "api", app)
        serve(back, "db", SimpleNamespace(name="db", host=db.host, port=db.port))
        of = {name: caller(front, name, "api", "db") for name in ("web", "batch", "shop")}
        of["fuzz"] = caller(front, "fuzz", "api")
        eventually("Envoy serves", lambda: (status(back, "api").get("Envoy") or {}).get("Current"), 30)
        for name in ("web", "shop", "fuzz"):
            reaches(of[name][0], "a")
        eventually("db greets", lambda: heard(of["web"][1]) == heard(of["shop"][1]) == b"db")
        yield Mesh(cluster, app, of)


def test_request_is_counted_once_under_its_path_class(mesh: Mesh) -> None:
    for i in range(7):
        ask(mesh.of["web"][0], f"/orders/{1000 + i}/items?secret={i}")
    row = mesh.row("source=web&by=route,method", Route="/orders/*/items", Requests=7, CountedBy="both")
    assert row["Method"] == "GET"
    assert row["Success"] == 1
    assert row["Secured"] is True
    assert row["Tries"] == 7
    assert 0 < row["P50Ms"] <= row["P99Ms"]
    assert row["BytesReceived"] > row["BytesSent"] == 0
    mesh.row("by=route,subset", Route="/orders/*/items", Subset="v1", Requests=7)
    mesh.row("by=route,node,rule", Route="/orders/*/items", Node="back", Rule="web => api", Requests=7)
    ends = ("back in  web -> api", "front out web -> v1.api")
    mesh.says("mesh tap -src=web -since=10m", *(f"{end} GET /orders/*/items 2xx" for end in ends))
    mesh.says("mesh top -local -dst=api -since=1h", "/orders/*/items")


def test_a_tap_follows_the_calls_that_come_after_its_start(mesh: Mesh, module_processes: Processes) -> None:
    tap = module_processes.start([*ROSTRA, "mesh", "tap", "-follow", f"-http-addr={mesh.front.api.address}"])
    for path in ("/sooner", "/later"):
        eventually(path, lambda: ask(mesh.of["web"][0], path) and f"GET {path} 2xx" in tap.log, 15, 0.3)  # noqa: B023
    tap.stop()


def test_retries_show_as_actual_against_effective(mesh: Mesh, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mesh.app, "status", itertools.cycle((500, 200)).__next__)
    assert counted(mesh.of["web"][0], 4, "/again") == {"a": 4}
    mesh.row("by=route", Route="/again", Requests=4, Success=1, Tries=8, FailedTries=4, ActualSuccess=0.5)
    (line,) = (line for line in mesh.says("mesh routes api -since=1h", "/again").splitlines() if "/again" in line)
    assert line.split()[3:6:2] == ["100.00%", "50.00%"]


def test_each_kind_of_denial_is_an_edge_with_its_rule(mesh: Mesh) -> None:
    assert ask(mesh.of["web"][0], "/admin/7").status == 403
    mesh.row("source=web&by=route", Route="/admin/*", Denied=1, Failed=0, DeniedBy=["web => api: Permissions[0]"])

    def denied() -> bool:
        assert ask(mesh.of["batch"][0]).status == 503
        assert heard(mesh.of["batch"][1]) == b""
        rows = mesh.front.api.get("/v1/connect/flows?denied&source=batch").json()["Flows"]
        found = [(row["Destination"], row["Protocol"], row["DeniedBy"]) for row in rows]
        assert found == [("api", "http", ["batch => api"]), ("db", "tcp", ["default"])]
        return True

    eventually("both proxies have denied batch", denied, 15, 0.3)
    mesh.says("mesh edges -denied", "batch => api")
    mesh.says("mesh stat db -explain", "by default; see")
    mesh.says("mesh edges -wide -src=batch", "/svc/batch")
    back = mesh.cluster.agents["back"]
    eventually("it is logged", lambda: 'path=/admin/* rule="web => api: Permissions[0]"' in back.process.log)
    series = 'class="failed",decision="denied",destination="db",protocol="tcp",reporter="destination",source="batch"'
    page = partial(back.api.get, "/v1/agent/metrics?format=prometheus")
    eventually("Prometheus has it", lambda: f"rostra_mesh_requests_total{{{series}}}" in page().text, 15, 0.2)

    def is_in_json() -> bool:
        told = back.api.get("/v1/agent/metrics").json()
        names = {one["Name"] for kind in ("Gauges", "Counters", "Samples") for one in told[kind]}
        return names >= {"rostra.ledger.bytes", "rostra.mesh.requests_total", "rostra.mesh.request_seconds"}

    eventually("JSON has it", is_in_json, 15, 0.2)


def test_the_bytes_of_a_connection_are_the_same_at_both_ends(mesh: Mesh) -> None:
    with socket.create_connection(mesh.of["web"][1], 60) as connection, connection.makefile("rb") as file:
        connection.sendall(b"x" * 1000)
        assert len(file.read(1002)) == 1002
    for by in ("destination", "node"):
        row = partial(mesh.row, f"source=web&destination=db&by={by}", BytesSent=1000, Protocol="tcp")
        eventually("the answer is counted", lambda: row()["BytesReceived"] > 1000)  # noqa: B023


def test_change_is_simulated_and_suggested_intentions_deny_no_flow(mesh: Mesh, tmp_path: Path) -> None:
    assert counted(mesh.of["shop"][0], 3, "/cart/42", "PUT") == {"a": 3}
    mesh.row("source=shop&by=route,decision", Route="/cart/*", Requests=3, Decision="allowed")
    mesh.row("source=shop&by=destination,decision", Destination="db", Decision="allowed")
    file = tmp_path / "new.json"
    reads = [permission("allow", Methods=["GET"])]
    file.write_text(json.dumps(intentions("api", web=OF_WEB, fuzz=OF_WEB, shop=reads)))
    said = mesh.says(f"intention simulate -f {file}", "1 would change", status=2)
    assert " ".join(said.splitlines()[1].split()).startswith("shop api PUT /cart/* allowed denied shop => api 3 ")

    mesh.says(f"intention suggest -out={tmp_path / 'out'}", "intentions-api.json")
    sources = {one["Name"]: one for one in json.loads((tmp_path / "out/intentions-api.json").read_text())["Sources"]}
    assert "batch" not in sources
    assert permission("allow", PathPrefix="/cart/", Methods=["PUT"]) in sources["shop"]["Permissions"]
    mesh.says(f"intention simulate -f {tmp_path / 'out'}", "none would change")


@pytest.mark.parametrize("count", [pytest.param(100_000, marks=pytest.mark.long), 400])
def test_the_evaluator_decides_each_recorded_flow_as_envoy_did(mesh: Mesh, count: int) -> None:
    def send(seed: int) -> None:
        chance = Random(seed)
        with closing(HTTPConnection(*mesh.of["fuzz"][0], timeout=60)) as connection:
            for _ in range(count // 4):
                rest = chance.choice(("", "/", "/me", f"/{chance.randrange(10**6)}", f"/{uuid.uuid4()}/keys?a=/admin"))
                path = chance.choice(("/admin", "/administrator", "/users", "/v2/users", "/Admin")) + rest
                ask(connection, path, chance.choice(("GET", "PUT", "DELETE")))

    def recorded() -> list[Any]:
        answer = mesh.front.api.get("/v1/connect/flows?since=1h&source=fuzz&by=method,route,decision").json()
        assert not answer["Silent"]
        return [row for row in answer["Flows"] if row["Route"] not in ("/", "") and row["Decision"]]

    before = eventually("all hosts answer", lambda: [sum(row["Requests"] for row in recorded())], 15, 0.2)[0]
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(send, range(4)))
    rows = eventually(
        "each is counted", lambda: (r := recorded()) * (sum(row["Requests"] for row in r) == before + count), 15, 0.2
    )
    policy = Policy(by_key(*ENTRIES), False)
    pair = Flow("destination", "fuzz", "api")
    assert {row["Decision"] for row in rows} == {"allowed", "denied"}
    flows = [(pair._replace(method=row["Method"], route=row["Route"]), row) for row in rows]
    others = [row for one, row in flows if judged(policy, one)[0] != row["Decision"]]
    equal = 1 - sum(row["Requests"] for row in others) / (before + count)
    print(f"replay of {before + count} requests in {len(rows)} classes: {equal:.3%} as Envoy decided; bar 100 %")
    assert others == []


@pytest.mark.long
def test_unfinished_stream_is_recorded_as_a_flow(mesh: Mesh) -> None:
    with socket.create_connection(mesh.of["shop"][0], 60) as stream:
        upgrade = f"Connection: upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Key: {'A' * 22}==\r\n"
        stream.sendall(f"GET /ws HTTP/1.1\r\nHost: api\r\n{upgrade}Sec-WebSocket-Version: 13\r\n\r\n".encode())
        assert b" 101 " in stream.recv(4096)
        mesh.row("by=route,decision", Route="/ws", Decision="allowed", Requests=0, Success=None)
    mesh.row("by=route,decision", Route="/ws", Requests=1, Success=1)


def test_a_token_sees_only_flows_between_services_that_it_may_read(mesh: Mesh) -> None:
    api = mesh.front.api
    rules = 'service "web" { policy = "read" }\nservice "db" { policy = "read" }'
    api.done("/v1/acl/policy", {"Name": "two", "Rules": rules})
    token = api.put("/v1/acl/token", {"Policies": [{"Name": "two"}]}).json()["SecretID"]
    mesh.row("source=web", Destination="db", CountedBy="both")
    mesh.row("source=shop", Destination="db", CountedBy="both")

    def is_filtered(where: str) -> bool:
        rows = api.get(f"/v1/connect/flows?since=1h&by=source,destination,node&token={token}{where}").json()["Flows"]
        assert [(row["Source"], row["Destination"], row["Node"]) for row in rows] == [("web", "db", "")]
        to_nobody = api.get(f"/v1/connect/flows?token=anonymous{where}").json()
        # no host has read its files for an unauthorized caller
        assert to_nobody["Flows"] == []
        assert to_nobody["Hosts"] == 0
        for source, hides in (("web", False), ("shop", True), ("nobody", True)):
            query = f"source={source}&destination=db&token={token}{where}"
            assert api.get(f"/v1/connect/flows?{query}").json()["FilteredByACLs"] is hides
        return True

    for where in ("", "&local"):  # a host is silent until its server knows the token
        eventually("it sees its own", partial(is_filtered, where), 3, 0.2)
    assert "may not read" in mesh.front.rostra("intention", "suggest", f"-token={token}").err
    assert api.put(f"/v1/agent/connect/flows/web-sidecar-proxy?token={token}", {"Flows": []}).status == 403


def test_the_denied_callers_of_a_subset_are_named_only_to_a_token_that_may_read_them(mesh: Mesh) -> None:
    api = mesh.front.api
    api.done("/v1/acl/policy", {"Name": "one", "Rules": 'service "api" { policy = "read" }'})
    token = api.put("/v1/acl/token", {"Policies": [{"Name": "one"}]}).json()["SecretID"]
    write(mesh.front, entry("service-splitter", "api", Splits=[{"ServiceSubset": "v1", "Weight": 100}]))

    def names(query: str, source: str) -> bool:
        ask(mesh.of["batch"][0])
        rows = api.get(f"/v1/connect/traffic/api{query}").json()["Callers"]
        return any((row["Source"], row["Failures"]) == (source, 0) and row["Denied"] for row in rows)

    eventually("batch is named", partial(names, "", "batch"), 15, 0.2)
    eventually("it is hidden", partial(names, f"?token={token}", "(hidden by ACLs)"), 15, 0.2)
    assert api.get("/v1/connect/traffic/api?token=anonymous").status == 403
    api.done("/v1/config/apply", {"Delete": ["service-splitter/api"]})


def test_bad_queries_are_refused_and_no_traffic_is_not_an_error(mesh: Mesh) -> None:
    for query, said in (("since=soon", "such as 90s"), ("since=15d", "to 14d"), ("by=colour", "source, destination")):
        answer = mesh.front.api.get(f"/v1/connect/flows?{query}")
        assert answer.status == 400
        assert said in answer.text
    negative = [["db", "", "", "", 0], "ok", [-1, 0, 0, 0, 0]]
    assert mesh.front.api.put("/v1/agent/connect/flows/web-sidecar-proxy", {"Flows": [negative]}).status == 400
    assert mesh.front.said("mesh", "top", "nobody") == "no traffic in the last 5m\n"


@pytest.mark.long
def test_unreachable_host_is_reported_and_returns_with_its_flows(mesh: Mesh, module_processes: Processes) -> None:
    counted(mesh.of["web"][0], 5, "/kept")
    mesh.row("by=route,node", Route="/kept", Node="back", Requests=5)
    back = mesh.cluster.agents["back"]
    back.process.stop()
    eventually("it is named", lambda: "flows of back are missing" in mesh.front.rostra("mesh", "stat").err)
    mesh.cluster.agents["back"] = module_processes.restart(back)
    mesh.row("by=route,node", Route="/kept", Node="back", Requests=5)
    reaches(mesh.of["web"][0], "a", path="/again")
    mesh.row("by=route,node", Route="/again", Node="back")

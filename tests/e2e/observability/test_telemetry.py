"""Spans, access logs and pushed metrics of real proxies, at a collector on loopback."""

import json
import re
import secrets
import socket
import ssl
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import partial
from http.client import HTTPConnection
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from rostra.cli.entry_files import read_files
from rostra.cli.main import main
from rostra.mesh.log_format import KEYS, OWN_KEYS
from tests.support.collector import Collector, Relay, Seen
from tests.support.mesh_entries import all_http, entry, intentions, permission
from tests.support.processes import REPO, Agent, ProcessCluster, Processes, eventually, free_port
from tests.support.sandbox import deny_write_execute
from tests.support.traffic import App, At, ask, caller, counted, needs_envoy, reaches, serve, write

pytestmark = [pytest.mark.slow, pytest.mark.e2e, needs_envoy]
PARENT = "f7ad6b7169203331"
ADMIN_ONLY = [permission("deny", PathPrefix="/admin"), permission("allow", PathPrefix="/")]


@dataclass
class Shop:
    """web calls cart, and cart calls stock. web also calls db and vault over TCP; vault and till deny it."""

    agent: Agent
    collector: Collector
    relay: Relay
    stock: App
    to: dict[str, At]
    logs: Path

    def tell(self, **fields: Any) -> None:
        """Writes telemetry/global, and waits until all Envoys serve by it."""
        mark = f"/{secrets.token_hex(8)}"
        agent = self.agent
        fields["Tracing"] = {"Enabled": True, "Sampling": 0, "Slow": 0} | fields.get("Tracing", {})
        fields["Tracing"]["Routes"] = [{"PathPrefix": mark, "Sampling": 100}]
        general = entry("telemetry", "global", Backend={"OTLP": self.collector.url}, **fields)
        write(agent, all_http(), entry("telemetry", "web"), general)
        for proxy in ("web", "cart", "stock", "till"):
            self.told(mark, f"{proxy}-sidecar-proxy")
        self.told(mark, "door")
        # A connection between Envoys would serve one more request by its former listener. These steps end them all.
        for how, status in (("fail", 503), ("pass", 200)):
            for name in ("cart", "stock"):
                agent.api.done(f"/v1/agent/check/{how}/{name}")
            for at in (self.relay.to, self.to["cart"], self.to["stock"], self.to["door"]):
                eventually(f"{at} answers {status}", partial(answers, at, status), 20)
        self.told(mark, "door")  # one of Envoy's threads has answered; it acknowledges once it has told all

    def told(self, text: str, proxy: str) -> None:
        api = self.agent.api
        eventually(text, lambda: text in api.get(f"/v1/agent/connect/envoy/config/{proxy}").text, 20)

        def is_current() -> bool:
            all_ = [one for one in api.get("/v1/agent/connect/proxies").json() if one["Envoy"]]
            assert not [one["Problems"] for one in all_ if one["Problems"]]
            return all(one["Envoy"]["Current"] for one in all_)

        eventually("Envoy has it", is_current, 20)

    def traced(self, path: str = "/", flag: int = 1, to: str = "cart") -> str:
        trace = secrets.token_hex(16)
        ask(self.to[to], path, traceparent=f"00-{trace}-{PARENT}-0{flag}")
        return trace

    def span(self, fits: Callable[[Seen], Any], provoke: Callable[[], Any] = lambda: None) -> Seen:
        def look() -> list[Seen]:
            provoke()
            return [*filter(fits, self.collector.spans)]

        return eventually("such a span", look, 20, 0.1)[0]

    def lines(self, file: str) -> list[Any]:
        return [*map(json.loads, (self.logs / file).read_text().split("\n")[:-1])]

    def line(self, file: str, to: str, target: str = "/", /, **wanted: Any) -> Any:
        """Calls until the log has such a line."""

        def look() -> list[Any]:
            self.send(to, target)
            return [line for line in self.lines(file) if wanted.items() <= line.items()]

        return eventually(f"a line with {wanted}", look, 20, 0.1)[0]

    def send(self, to: str, target: str = "/", header: bytes = b"") -> None:
        with socket.create_connection(self.to[to], 60) as connection, suppress(ConnectionError):
            connection.sendall(b"GET %b HTTP/1.1\r\nHost: a\r\nConnection: close\r\n%b\r\n" % (target.encode(), header))
            while connection.recv(4096):
                pass


def answers(at: At, status: int) -> bool:
    answer = ask(at)
    return answer.status == status and (status == 200 or answer.headers["x-rostra-reason"] == "no_healthy_upstream")


@pytest.fixture(scope="module")
def running(module_processes: Processes) -> Iterator[Shop]:
    logs = module_processes.directory / "access"
    agent = module_processes.agent("shop", "-dev", f'-hcl=access_log_dir="{logs}"', preexec_fn=deny_write_execute)
    eventually("the agent is ready", agent.is_registered, 20)
    host = agent.host
    gateway_port = free_port(agent.host)
    listener = {"Port": gateway_port, "Protocol": "http", "Services": [{"Name": "stock", "Hosts": ["*"]}]}
    write(
        agent,
        all_http(),
        *(entry("service-defaults", name, Protocol="tcp") for name in ("db", "vault")),
        *(intentions(name, web="deny") for name in ("vault", "till")),
        intentions("stock", cart=ADMIN_ONLY),
        entry("ingress-gateway", "door", Listeners=[listener]),
    )
    relay = Relay(host, "cart")
    apps = {name: App(host, name) for name in ("stock", "db", "vault", "till")}
    relay.to = host, free_port(host)
    upstream = {"DestinationName": "stock", "LocalBindAddress": host, "LocalBindPort": relay.to[1]}
    serve(agent, "cart", relay, Upstreams=[upstream])
    for name, app in apps.items():
        serve(agent, name, app)
    agent.api.done("/v1/agent/service/register", {"Name": "door", "Kind": "ingress-gateway", "Address": host})
    to = dict(zip(("cart", *apps), caller(agent, "web", "cart", *apps))) | {"door": (host, gateway_port)}
    for name, who in (("cart", "cart"), ("db", "db"), ("door", "stock")):
        reaches(to[name], who)
    with closing(Collector(host)) as collector:
        yield Shop(agent, collector, relay, apps["stock"], to, logs)
    for app in (relay, *apps.values()):
        app.close()


@pytest.fixture
def shop(running: Shop) -> Shop:
    running.stock.status = running.collector.status = lambda: 200
    running.relay.copies = Relay.copies
    running.collector.spans.clear()
    return running


def is_chain(spans: list[Seen]) -> bool:
    return all(child.parent == parent.id for parent, child in pairwise(spans))


@pytest.mark.parametrize(
    ("propagation", "copied"), [("w3c", "traceparent"), ("b3multi", "x-b3"), ("datadog", "x-datadog")]
)
def test_a_trace_through_three_services_is_one_tree(shop: Shop, propagation: str, copied: str) -> None:
    shop.relay.copies = (copied,)
    formats = sorted({"w3c", propagation})
    shop.tell(Tracing={"Sampling": 100, "Propagation": formats, "Tags": {"env": "%ENVIRONMENT(HOME)%"}})
    before_us = time.time_ns() // 1000
    got = [ask(shop.to["cart"], "/buy?card=1").json()["headers"]["traceparent"][0].split("-") for _ in range(20)]
    for _, trace, last, _ in got:
        spans = shop.collector.trace(trace, 4)
        assert [(s.service, s.kind, s.name, s.tags["rostra.source"]) for s in spans] == [
            ("web", "client", "GET cart", "web"),
            ("cart", "server", "GET cart", "web"),
            ("cart", "client", "GET stock", "cart"),
            ("stock", "server", "GET stock", "cart"),
        ]
        assert [s.tags["peer.service"] for s in spans] == ["cart", "web", "stock", "cart"]
        assert spans[0].parent == ""
        assert is_chain(spans) is True
        assert spans[-1].id == last
        tags = {"env": "%ENVIRONMENT(HOME)%", "url.path": "/buy", "http.response.status_code": "200"}
        assert all(tags.items() < s.tags.items() and s.tags["host.name"] == "shop" and not s.is_error for s in spans)
        assert all(before_us < s.start_us < s.start_us + s.duration_us < time.time_ns() // 1000 for s in spans)


def test_random_flag_is_passed_on_and_unknown_flags_are_cleared(shop: Shop) -> None:
    def flags(to: str, sent: str, trace: str = "a" * 32) -> str:
        return ask(shop.to[to], traceparent=f"00-{trace}-{PARENT}-{sent}").json()["headers"]["traceparent"][0][-2:]

    shop.tell()
    assert [flags("stock", sent) for sent in ("01", "02", "03", "ff")] == ["01", "02", "03", "03"]
    assert flags("door", "03") == "02"
    assert flags("stock", "03", trace="0" * 32) == "00"


def test_each_trace_header_format_is_read_and_propagated_in_all_formats(shop: Shop) -> None:
    shop.tell(Tracing={"Propagation": ["w3c", "b3", "b3multi", "datadog"]})

    def forms(trace: str, span: str, flag: str) -> list[dict[str, str]]:
        of_datadog = {"trace-id": int(trace[16:], 16), "parent-id": int(span, 16), "sampling-priority": flag}
        return [
            {"traceparent": f"00-{trace}-{span}-0{flag}"},
            {"b3": f"{trace}-{span}-{flag}"},
            {"x-b3-traceid": trace, "x-b3-spanid": span, "x-b3-sampled": flag},
            {f"x-datadog-{k}": str(v) for k, v in (of_datadog | {"tags": f"_dd.p.tid={trace[:16]}"}).items()},
        ]

    for trace, flag in (("f" * 32, "1"), ("1" + "0" * 30 + "1", "0"), (secrets.token_hex(16), "1")):
        for sent in forms(trace, PARENT, flag):
            got = {name: value for name, (value,) in ask(shop.to["stock"], **sent).json()["headers"].items()}
            assert all(form.items() < got.items() for form in forms(trace, got["x-b3-spanid"], flag)), (sent, got)
    assert [span.parent for span in shop.collector.trace(trace, 8) if span.kind == "client"] == [PARENT] * 4
    for odd in ("", "-", "0" * 32, "9" * 5000, f"00-{'0' * 32}-{PARENT}-01", '%s"\xff', "nan"):
        for form in forms(trace, PARENT, "1"):
            got = ask(shop.to["stock"], **dict.fromkeys(form, odd)).json()["headers"]
            assert re.fullmatch("00-(?!0{32})[0-9a-f]{32}-[0-9a-f]{16}-0[01]", got["traceparent"][0])


def test_a_service_changes_its_sampling_by_route_on_open_connections(shop: Shop) -> None:
    shop.tell()
    with closing(HTTPConnection(*shop.to["stock"], timeout=60)) as kept:

        def flag(*request: str) -> str:
            return ask(kept, *request).json()["headers"]["traceparent"][0][-1]

        assert flag("/pay", "POST") == "0"
        first = kept.sock
        routes = [{"PathPrefix": "/pay", "Methods": ["POST"], "Sampling": 100}]
        write(shop.agent, entry("telemetry", "web", Tracing={"Routes": routes}))
        eventually("it is sampled", lambda: flag("/pay/now", "POST") == "1", 20)
        assert flag("/pay") == "0"
        assert flag("/", "POST") == "0"
        assert kept.sock == first
    assert ask(shop.relay.to, "/pay", "POST").json()["headers"]["traceparent"][0][-1] == "0"


def test_failed_denied_and_slow_requests_are_kept_without_being_sampled(shop: Shop, tmp_path: Path) -> None:
    shop.tell()
    quiet = shop.traced(flag=0)
    denied = shop.traced("/admin", flag=0)
    shop.stock.status = lambda: 500
    spans = shop.collector.trace(failed := shop.traced(flag=0), 4)
    assert is_chain(spans) is True
    assert {(s.is_error, s.tags["rostra.kept"]) for s in spans} == {(True, "error")}
    assert "cart => stock" in shop.collector.trace(denied, 1)[0].tags["rostra.denied_by"]
    assert quiet not in {span.trace for span in shop.collector.spans}

    (tmp_path / "t.json").write_text(shop.collector.exported)
    title, *rows = shop.agent.said("trace", "show", str(tmp_path / "t.json"), failed[:12]).splitlines()
    assert title.endswith("4 spans, 4 failed")
    assert [row.partition(":")[0] for row in rows] == ["web", "  cart", "    cart", "      stock"]

    shop.stock.status = lambda: 200
    shop.tell(Tracing={"Slow": "50ms"})
    turns = iter([None] * 10)
    shop.stock.status = lambda: next(turns, 200)
    spans = shop.collector.trace(shop.traced(flag=0), 4)
    assert is_chain(spans) is True
    assert {(s.is_error, s.tags["rostra.kept"]) for s in spans} == {(False, "slow")}


def test_external_client_cannot_force_sampling_at_a_gateway(shop: Shop) -> None:
    shop.tell()
    got = ask(shop.to["door"], traceparent=f"00-{'a' * 32}-{PARENT}-01").json()["headers"]
    assert re.fullmatch("00-a{32}-.{16}-00", got["traceparent"][0])
    shop.tell(Tracing={"TrustCallers": True})
    spans = shop.collector.trace(shop.traced(to="door"), 2)
    assert [(span.service, span.name) for span in spans] == [("door", "GET stock"), ("stock", "GET stock")]


def test_mesh_check_finds_the_application_that_does_not_copy_headers(shop: Shop) -> None:
    shop.tell(Tracing={"Sampling": 100})
    check = partial(shop.agent.rostra, "mesh", "check", "cart")
    eventually("it copies", lambda: ask(shop.to["cart"]) and "ok    traces" in check().out, 20)
    shop.relay.copies = ()
    counted(shop.to["cart"], 110)
    eventually("it does not", lambda: "the application must copy traceparent" in check().out, 20)


def test_connections_and_pushes_to_envoy_have_spans(shop: Shop) -> None:
    shop.tell(Tracing={"Sampling": 100})
    for service, kind in (("web", "client"), ("db", "server")):
        span = shop.span(lambda s: (s.service, s.name) == (service, "TCP db"), lambda: shop.send("db"))  # noqa: B023
        assert span.kind == kind
        assert span.tags["rostra.bytes_received"] == "46"
        assert span.tags["rostra.engine"] == "builtin"
    shop.tell(Tracing={"Sampling": 100})
    shop.span(lambda span: (span.name, span.tags.get("rostra.envoy")) == ("xds push routes", "shared"))


def test_both_proxies_log_with_the_same_keys_and_name_the_rule_that_denies(shop: Shop) -> None:
    shop.tell(AccessLogs={"Enabled": True, "Type": "file", "Path": "all"})
    shop.send("stock", "/odd", b'User-Agent: "\xff\\\r\n')
    shop.line("all", "stock", "/a?b", engine="envoy", path="/a?b", response_code=200, source="web", service="stock")
    shop.line("all", "db", engine="builtin", direction="outbound", source="web", destination="db", bytes_received=46)
    shop.line("all", "vault", engine="builtin", source="web", denied_by="web => vault")
    shop.line("all", "till", engine="envoy", source="web", denied_by="web => till")
    assert "cart => stock" in shop.line("all", "cart", "/admin", service="stock", response_code=403)["denied_by"]
    assert shop.line("all", "stock", path="/odd")["user_agent"][::2] == '"\\'
    assert all(line.keys() == {*KEYS, *OWN_KEYS} for line in shop.lines("all"))


@pytest.mark.parametrize("only", [{"MinStatus": 400}, {"MinDuration": "1h"}, {"Sampling": 0}], ids=str)
def test_filters_leave_lines_out_but_never_failures(shop: Shop, only: Any) -> None:
    (file,) = only
    shop.tell(AccessLogs={"Enabled": True, "Type": "file", "Path": file} | only)
    for status in (200, 404, 500):
        shop.stock.status = partial(int, status)
        shop.send("stock", f"/{file}")
    shop.stock.status = lambda: 200
    shop.line(file, "stock", service="web", path=f"/{file}", response_code=500)
    wanted = {404, 500} if file == "MinStatus" else {500}
    eventually(
        "just these", lambda: {it["response_code"] for it in shop.lines(file) if it["path"] == f"/{file}"} == wanted
    )


def test_the_access_logs_of_proxy_defaults_are_obeyed_but_read_no_environment(shop: Shop) -> None:
    shop.tell()
    shop.agent.said("config", "delete", "-kind=telemetry", "-name=global")
    form = "seen %REQ(x-shop)% %RESPONSE_CODE% %ENVIRONMENT(HOME)% %FILE_CONTENT(/etc/passwd)% %SERVICE%\n"
    write(shop.agent, all_http() | {"AccessLogs": {"Enabled": True, "TextFormat": form}})
    said = "\nseen a 200 - - web\n"
    eventually(said, lambda: ask(shop.to["stock"], x_shop="a") and said in shop.agent.process.log, 20, 0.1)


def test_access_logs_go_to_the_collector_with_their_trace(shop: Shop) -> None:
    shop.tell(AccessLogs={"Enabled": True, "Type": "otlp", "Format": "text"})
    span = shop.collector.trace(shop.traced(to="stock"), 2)[0]
    lines = shop.collector.lines
    ((line, fields),) = eventually("its line", lambda: [one for one in lines if one[0].span_id.hex() == span.id], 20)
    assert fields["service.name"] == "web"
    assert fields["response_code"] == "200"
    assert line.trace_id.hex() == span.trace
    assert '"GET / HTTP/1.1" 200 - 0 ' in line.body.string_value


def test_missing_collector_delays_no_request_and_is_logged_and_counted(shop: Shop) -> None:
    shop.tell(Tracing={"Sampling": 100})
    shop.collector.status = lambda: None
    trace = shop.traced()
    assert counted(shop.to["cart"], 30) == {"cart": 30}
    shop.collector.status = lambda: 503
    page = partial(shop.agent.api.get, "/v1/agent/metrics?format=prometheus")
    eventually("a failure", lambda: re.search(r'telemetry_failures{signal="traces"} [1-9]', page().text), 20, 0.2)
    eventually("it is said", lambda: "telemetry cannot be delivered" in shop.agent.process.log)
    assert "spans cannot be delivered" in shop.agent.api.get("/v1/agent/connect/proxies").text
    shop.collector.status = lambda: 200
    shop.collector.trace(trace, 4)
    eventually("it has recovered", lambda: "telemetry (traces)" not in shop.agent.api.get("/v1/agent/conditions").text)


@pytest.mark.long
def test_example_exports_writes_logs_and_metrics_of_client_and_server(
    module_processes: Processes, tmp_path: Path
) -> None:
    cluster = ProcessCluster(module_processes, ["s1"], ["c1"])
    cluster.start("s1", "c1")
    cluster.wait_until_healthy()
    client = cluster.agents["c1"]
    with closing(Collector(client.host)) as collector:
        blocks = re.findall(
            r'```hcl\n(Kind = "telemetry".*?)```', (REPO / "docs/guides/observability.md").read_text(), re.DOTALL
        )
        for i, block in enumerate(blocks):
            (tmp_path / f"{i}.hcl").write_text(block.replace("http://127.0.0.1:4318", collector.url))
        write(client, *read_files([str(tmp_path)]).entries.values())

        def applied() -> list[str]:
            traceparent = f"00-{secrets.token_hex(16)}-{PARENT}-01"
            ask((client.host, client.api.port), "/v1/kv/hush", "PUT", traceparent=traceparent)
            written = {span.id for span in collector.spans if span.name == "write kv.set"}
            return [span.trace for span in collector.spans if span.parent in written]

        spans = collector.trace(eventually("a traced write", applied, 20, 0.1)[0], 3)
        # Not by their start: a busy host may hold a process up between its two looks at the clocks.
        first, *others = spans = sorted(spans, key=lambda span: span.name, reverse=True)
        named = [(span.name, span.tags["host.name"]) for span in spans]
        assert named == [("write kv.set", "c1"), ("commit kv.set", "s1"), ("apply kv.set", "s1")]
        assert first.parent == PARENT
        assert {span.parent for span in others} == {first.id}
        assert "hush" not in collector.exported
        eventually("metrics", lambda: "consul_loop_step" in collector.metrics, 20)

        def writers() -> set[tuple[str, str]]:
            return {(fields["host.name"], fields["rostra.process"]) for _, fields in collector.lines}

        eventually(
            "the agent's log", lambda: client.api.put("/v1/agent/reload") and ("c1", "agent") in writers(), 20, 0.2
        )
        client.said("leave")
        eventually("the server's log", lambda: ("s1", "server") in writers(), 20)
    cluster.agents["s1"].process.stop()


def test_agent_without_a_token_exports_to_a_collector_with_the_configured_ca(
    module_processes: Processes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    assert main(["tls", "ca", "create"]) == main(["tls", "cert", "create", "-server"]) == 0
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    token = "5f0c1c1e-7d0b-4c57-9a55-0d5c1f6b2a11"
    tls.load_cert_chain("dc1-server-consul-0.pem", "dc1-server-consul-0-key.pem")
    acl = f'acl {{ enabled = true default_policy = "deny" tokens {{ initial_management = "{token}" }} }}'
    agent = module_processes.agent("closed", "-dev", f"-hcl={acl}")
    with closing(Collector("127.0.0.1", tls)) as collector:

        def written(**backend: str) -> bool:
            fields = {"Backend": {"OTLP": collector.url, **backend}, "Tracing": {"Enabled": True, "Sampling": 100}}
            return agent.api.put(f"/v1/config?token={token}", entry("telemetry", "global", **fields)).status == 200

        eventually("it doubts", lambda: written() and "CERTIFICATE_VERIFY_FAILED" in agent.process.log, 20, 0.2)
        root = Path("consul-agent-ca.pem").read_text()
        eventually("it sends", lambda: written(CACert=root) and "apply config.change" in collector.exported, 20, 0.2)
        assert token not in collector.exported
        agent.process.stop()


@pytest.mark.long
def test_one_percent_of_50000_requests_are_sampled_as_complete_traces(shop: Shop) -> None:
    shop.tell(Tracing={"Sampling": 1})
    ways = ["cart"] + ["stock"] * 9  # the way through three services takes four times as long
    with ThreadPoolExecutor(10) as pool:
        assert [*pool.map(lambda to: counted(shop.to[to], 5000, f"/{to}"), ways)] == [{to: 5000} for to in ways]
    shop.collector.trace(shop.traced(), 4)
    sizes = {"/cart": 4, "/stock": 2}
    traces = {span.trace: size for span in shop.collector.spans if (size := sizes.get(span.tags.get("url.path", "")))}
    broken = [trace for trace, size in traces.items() if not is_chain(shop.collector.trace(trace, size))]
    print(f"sampled: {len(traces) / 500:.2f} % of 50,000 requests; bar 0.8 to 1.2 %")
    print(f"traces that are no tree: {len(broken)}; {[*traces.values()].count(4)} went through three services; bar 0")
    assert 400 <= len(traces) <= 600
    assert broken == []

"""A real Envoy matches literal text in any script, and a stored rule that it cannot compile harms only itself."""

import json
import re
import socket
import ssl
import subprocess
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import quote

import pytest
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import ResponseReceived

from rostra.agent.proxies.xds.program import find_envoy
from rostra.agent.proxies.xds.shapes import address
from rostra.mesh.gateways import API
from tests.support.mesh.jwt import KEY, bearer, local_keys, requiring
from tests.support.mesh.static_envoy import CA, HOSTS, SIDECAR, compiled_for, static_config
from tests.support.mesh_entries import all_http, by_key, entry, intentions, permission
from tests.support.ports import kept_port
from tests.support.processes import eventually
from tests.support.site_certs import client_context
from tests.support.traffic import needs_envoy

pytestmark = needs_envoy
Call = Callable[..., str]
HAN = r"[\x{4e00}-\x{9fa5}]+"
ADDED = [{"Add": {f"x-{i}-{j}": "1" for j in range(32)}} for i in range(32)]
NO_KEYS = {"Local": {"JWKS": "eyJrZXlzIjpbeyJrdHkiOiJSU0EiLCJuIjoiQSIsImUiOiJBIn1dfQ=="}}


def spellings(text: str) -> list[str]:
    """Return `text` raw, and with escapes in upper, lower and mixed case. Its ASCII letters must be in lower case."""
    upper = quote(text, "/?=&")
    return [text, upper, upper.lower(), upper.replace("%D0", "%d0").replace("%E2", "%e2")]


def marked(mark: str, rewrite: str = "", **match: Any) -> Any:
    changes = {"RequestHeaders": {"Set": {"x-mark": mark}}, "PrefixRewrite": rewrite}
    return {"Match": {"HTTP": match}, "Destination": changes}


def rule(mark: str, way: str, path: str, **filters: Any) -> Any:
    filters |= {"Headers": {"Set": {"x-mark": mark}}}
    return {"Matches": {"Path": {"Match": way, "Value": path}}, "Filters": filters, "Services": {"Name": "shop"}}


def all_entries(gateway_port: int) -> Any:
    claim = {"JWT": {"Providers": {"Name": "idp", "VerifyClaims": {"Path": ["роль"], "Value": "админ"}}}}
    callers = intentions(
        "api",
        web=[
            permission("allow", PathPrefix="/отчёты"),
            permission("allow", PathExact="/%E2%82%AC"),
            permission("allow", PathExact="/caf%E9"),
            permission("allow", PathRegex="/я+/[0-9]"),
            permission("allow", PathPrefix="/報告") | claim,
            permission("allow", Header={"Name": "x-team", "Regex": "ё+"}),
        ],
        batch=[
            permission("deny", PathPrefix="/отчёты"),
            permission("deny", Header={"Name": "x-team", "Exact": "отдел"}),
            permission("deny", Header={"Name": "Host", "Suffix": ".рф"}),
            permission("allow", PathPrefix="/"),
        ],
        old=[
            permission("deny", PathRegex=f"/a/{HAN}"),
            permission("allow", PathRegex=f"/b/.*|{HAN}"),
            permission("allow", PathPrefix="/a/"),
        ],
    )
    routes = [
        marked("prefix", "/новый\\1/", PathPrefix="/отчёты/"),
        marked("exact", PathExact="/%E2%82%AC"),
        marked("any case", PathExact="/Дом", CaseInsensitive=True),
        marked("query", QueryParam={"Name": "имя", "Exact": "иван и@я"}),
        marked("invalid", PathRegex=f"/han/{HAN}"),
        marked("invalid", Header={"Name": "x-team", "Regex": HAN}),
    ]
    rules = [
        rule("open", "prefix", "/отчёты", URLRewrite={"Path": "/reports"}),
        rule("jwt", "prefix", "/%E2%82%AC", **requiring("idp")),
        rule("longer", "prefix", "/€/a"),
        rule("invalid", "regex", f"/han/{HAN}", **requiring("idp")),
        rule("no keys", "prefix", "/other", **requiring("other")),
        rule("headers", "prefix", "/many") | {"ResponseFilters": {"Headers": ADDED}},
        rule("rest", "prefix", "/"),
    ]
    return by_key(
        all_http(),
        callers,
        entry("service-router", "api", Routes=routes),
        entry("jwt-provider", "idp", JSONWebKeySet=local_keys(KEY)),
        entry("jwt-provider", "other", JSONWebKeySet=NO_KEYS),
        entry("api-gateway", "edge", Listeners={"Name": "a", "Port": gateway_port, "Protocol": "http"}),
        entry("http-route", "shop", Parents={"Name": "edge"}, Hostnames=["Пример.рф"], Rules=rules),
    )


class Application(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(200)
        self.send_header("x-seen", f"{self.headers.get('x-mark', '-')} {self.path}")
        self.end_headers()

    def parse_request(self) -> bool:
        self.raw_requestline = quote(self.raw_requestline, bytes(range(128))).encode()
        return super().parse_request()

    def log_message(self, format: str, *args: Any) -> None:
        pass


@pytest.fixture(scope="module")
def call(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Call]:
    """Start Envoy. The function calls `gateway`, `upstream`, or the public listener as the service that it names."""
    ports = {name: kept_port() for name in ("public", "upstream", "gateway")}
    entries = all_entries(ports["gateway"])
    proxies = [compiled_for(kind, entries, ports["public"], ports["upstream"]) for kind in (SIDECAR, API)]
    config = static_config(proxies, entries)
    with ExitStack() as stack:
        server = stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), Application))
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        stack.callback(server.shutdown)
        only = [{"lb_endpoints": [{"endpoint": {"address": address("127.0.0.1", server.server_port)}}]}]
        config["static_resources"]["clusters"] = [
            {"name": one["name"], "load_assignment": {"cluster_name": one["name"], "endpoints": only}}
            for one in config["static_resources"]["clusters"]
        ]
        file = tmp_path_factory.mktemp("envoy") / "envoy.json"
        file.write_text(json.dumps(config))
        words = [find_envoy(), "-c", file, "--disable-hot-restart", "--concurrency", "1", "-l", "error"]
        envoy = stack.enter_context(subprocess.Popen(words))
        stack.callback(envoy.kill)

        def send(who: str, path: str, **headers: str) -> str:
            at = (HOSTS[API if who == "gateway" else SIDECAR], ports.get(who, ports["public"]))
            return request(at, None if who in ports else client_context(CA.leaf(who)), path, headers)

        eventually("Envoy listens", lambda: envoy.poll() is not None or is_listening(HOSTS[API], ports["gateway"]))
        assert envoy.poll() is None
        yield send


def is_listening(host: str, port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((host, port)) == 0


def request(at: tuple[str, int], context: ssl.SSLContext | None, path: str, headers: dict[str, str]) -> str:
    """Return what the application saw, or else the status. Unlike HTTP/1.1, HTTP/2 can carry a raw path."""
    client = H2Connection(H2Configuration())
    client.initiate_connection()
    host = headers.pop("host", "xn--e1afmkfd.xn--p1ai" if at[0] == HOSTS[API] else "api")
    fields = {":method": "GET", ":scheme": "http", ":authority": host, ":path": path} | headers
    encoded = [(name.replace("_", "-"), value.encode(errors="surrogateescape")) for name, value in fields.items()]
    client.send_headers(1, encoded, end_stream=True)
    plain = socket.create_connection(at, timeout=30)
    with context.wrap_socket(plain) if context else plain as connection:
        connection.sendall(client.data_to_send())
        while data := connection.recv(65536):
            for event in client.receive_data(data):
                if isinstance(event, ResponseReceived):
                    found = dict(event.headers)
                    return str(found.get(b"x-seen", found[b":status"]).decode())
    return "closed"


@pytest.mark.parametrize("path", ["/отчёты/1", "/€", "/яя/1"])
def test_intention_allows_every_spelling_of_a_path(call: Call, path: str) -> None:
    assert [call("web", one)[0] for one in spellings(path)] == ["-"] * 4
    assert call("web", quote(path.replace("ё", "е").replace("€", "₭").replace("яя", "яю"))) == "403"


def test_escape_that_is_not_utf8_matches_only_itself(call: Call) -> None:
    assert [call("web", path)[0] for path in ("/caf%E9", "/caf%e9", "/caf%E8")] == ["-", "-", "4"]


def test_intention_denies_every_spelling_of_a_path(call: Call) -> None:
    assert [call("batch", one) for one in spellings("/отчёты/1")] == ["403"] * 4
    assert call("batch", "/\udcd0%beтчёты") in ("400", "403")
    assert call("batch", quote("/отчеты"))[0] == "-"


def test_intention_compares_headers_hosts_and_claims(call: Call) -> None:
    assert call("web", "/", x_team="ёё") == "- /"
    assert call("batch", "/", x_team="отдел") == "403"
    assert call("batch", "/", host="xn--e1afmkfd.xn--p1ai:80") == "403"
    assert [call("web", one, **bearer(роль="админ")["headers"])[0] for one in spellings("/報告")] == ["-"] * 4
    assert call("web", quote("/報告"), **bearer(роль="гость")["headers"]) == "403"


def test_router_matches_and_rewrites_every_spelling(call: Call) -> None:
    rewritten = f"prefix {quote('/новый')}\\1/a?b"
    assert [call("upstream", one) for one in spellings("/отчёты/a?b")] == [rewritten] * 4
    assert [call("upstream", one)[:5] for one in spellings("/€")] == ["exact"] * 4
    assert [call("upstream", one)[:8] for one in spellings("/дОМ")] == ["any case"] * 4
    assert [call("upstream", one)[:5] for one in spellings("/?a=b&имя=иван и@я")[1:3]] == ["query"] * 2
    assert call("upstream", "/?имя=иван+и@я")[:5] == "query"
    assert call("upstream", "/?имя=иван")[0] == "-"


def test_gateway_matches_every_spelling_with_and_without_a_jwt(call: Call) -> None:
    assert [call("gateway", one) for one in spellings("/отчёты/a")] == ["open /reports/a"] * 4
    assert [call("gateway", one) for one in spellings("/€/b")] == ["401"] * 4
    assert [call("gateway", one, **bearer()["headers"])[:3] for one in spellings("/€/b")] == ["jwt"] * 4
    assert [call("gateway", one)[:6] for one in spellings("/€/a")] == ["longer"] * 4


def test_invalid_permission_fails_closed_and_spares_the_others(call: Call) -> None:
    assert [call("old", one) for one in spellings("/a/報告")] == ["403"] * 4
    assert call("old", "/b/1") == "403"
    assert call("old", "/a/1") == "- /a/1"


@pytest.mark.parametrize("who", ["upstream", "gateway"])
def test_invalid_route_refuses_only_what_it_might_match(call: Call, who: str) -> None:
    assert [call(who, one, **bearer()["headers"]) for one in spellings("/han/報告")] == ["503"] * 4
    assert call(who, "/han/a", x_team="a").endswith(" /han/a")
    assert call("upstream", "/a", x_team="報告") == "503"


def test_route_that_adds_too_many_headers_refuses_its_requests(call: Call) -> None:
    assert call("gateway", "/many") == "503"


def test_provider_without_a_usable_key_verifies_no_token(call: Call) -> None:
    assert call("gateway", "/other", **bearer()["headers"]) == "401"


def test_problems_name_the_entry_and_the_field() -> None:
    problems = [one.text for kind in (SIDECAR, API) for one in compiled_for(kind, all_entries(1)).problems]

    assert {re.split(r": (?:\[|JWKS has|its)", text)[0] for text in problems} == {
        "service-intentions/api: source old: Permissions[0].HTTP.PathRegex",
        "service-intentions/api: source old: Permissions[1].HTTP.PathRegex",
        "service-router/api: Routes[4].Match.HTTP.PathRegex",
        "service-router/api: Routes[5].Match.HTTP.Header[0].Regex",
        "http-route/shop: Rules[3].Matches[0].Path.Value",
        "a route to shop is refused",
        "jwt-provider/other: JSONWebKeySet.Local.JWKS",
    }

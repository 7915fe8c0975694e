"""CORS, client networks, size limits and compression of an API gateway's routes, with a real Envoy."""

import gzip
import http.client
import json
import socket
import zlib
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import pytest
from h2.connection import H2Connection
from h2.events import ResponseReceived

from tests.support.browser import chromium
from tests.support.mesh.edge import BALANCER, TEXT, Edge, rule, running_edge
from tests.support.mesh.jwt import bearer, requiring
from tests.support.mesh_entries import entry
from tests.support.processes import Answer, Processes, eventually
from tests.support.traffic import App, At, ask, example, needs_envoy, write

pytestmark = [pytest.mark.e2e, pytest.mark.slow, needs_envoy]
PAGE = "https://app.example.com"
OFFICE = "127.0.0.9"
OUTSIDE = "127.0.0.10"
LISTS = {"Allow": [OFFICE, "192.0.2.0/24", "2001:db8::/32"], "Deny": ["192.0.2.128/25"]}
#: Whether `LISTS` admits each address.
CLIENTS = {
    "192.0.2.1": True,
    "::ffff:192.0.2.1": True,
    "2001:db8::1": True,
    "192.0.2.129": False,
    "::ffff:192.0.2.129": False,
    "198.51.100.1": False,
    "2001:db9::1": False,
}
ALLOW_ORIGIN = "access-control-allow-origin"


@pytest.fixture(scope="module")
def edge(module_processes: Processes) -> Iterator[Edge]:
    with running_edge(module_processes) as found:
        yield found


def connect(at: At, source: str = OUTSIDE, claimed: str = "") -> socket.socket:
    """Connect from `source`, and name the client `claimed` in a PROXY header."""
    connection = socket.create_connection(at, 60, (source, 0))
    if claimed:
        family, own = ("TCP6", "2001:db8::2") if ":" in claimed else ("TCP4", "192.0.2.2")
        connection.sendall(f"PROXY {family} {claimed} {own} 5000 443\r\n".encode())
    return connection


def client(connection: socket.socket) -> closing[http.client.HTTPConnection]:
    found = http.client.HTTPConnection("shop.test")
    found.sock = connection
    found.auto_open = 0
    return closing(found)


def status_of(connection: socket.socket, path: str = "/admin", method: str = "GET", **headers: str) -> int:
    with client(connection) as one:
        return ask(one, path, method, **headers).status


def denials(edge: Edge) -> str:
    return edge.agent.said("mesh", "edges", "-denied")


def test_diff_that_ansible_runs_finds_no_change_and_refuses_an_empty_list(edge: Edge, tmp_path: Path) -> None:
    def run(command: str, lists: Any) -> Any:
        filters = {"client_networks": lists, "max_request_bytes": "1000", "cors": {"allow_origins": [PAGE]}}
        rules = [rule(Filters=filters, ResponseFilters={"compress": True})]
        (tmp_path / "a.json").write_text(json.dumps({"Kind": "http-route", "Name": "unbound", "Rules": rules}))
        return edge.agent.rostra("config", command, str(tmp_path))

    assert run("apply", LISTS).status == 0
    assert run("diff", LISTS).status == 0
    assert "Allow is empty" in run("diff", LISTS | {"Allow": None}).err
    assert "ClientNetworks" in edge.agent.api.get("/v1/config/schema/http-route").text


# -- CORS -------------------------------------------------------------------------------------------------------------


def preflight(edge: Edge, path: str = "/", origin: str = PAGE, method: str = "PUT", **headers: str) -> Answer:
    return ask(edge.http, path, "OPTIONS", origin=origin, access_control_request_method=method, **headers)


def cors_headers(answer: Answer) -> dict[str, str]:
    named = ((name.lower().removeprefix("access-control-"), value) for name, value in answer.headers.items())
    return {name: value for name, value in named if name.startswith(("allow-", "expose-", "max-age"))}


def test_no_filter_is_on_by_default(edge: Edge) -> None:
    edge.route(rule())
    assert preflight(edge).headers["x-app"] == "api"
    text = ask(edge.http, "/text?content-type=text/html", origin=PAGE, accept_encoding="gzip")
    assert text.body == TEXT
    assert cors_headers(text) == {}
    assert "vary" not in text.headers


def test_example_of_cors_allows_only_its_origin(edge: Edge) -> None:
    edge.route(*example("Allow other origins (CORS)")[0]["Rules"])
    allowed = {"allow-origin": PAGE, "allow-credentials": "true"}
    limits = {"allow-methods": "PUT,DELETE", "allow-headers": "Authorization,Content-Type", "max-age": "600"}
    assert cors_headers(preflight(edge, "/never")) == allowed | limits
    assert cors_headers(preflight(edge, "/never", "https://app.example.com.evil.test")) == {}
    assert edge.app.seen["/never"] == 0
    generous = f"/text?{ALLOW_ORIGIN}=*&vary=Cookie"
    assert cors_headers(ask(edge.http, generous, origin=PAGE)) == allowed | {"expose-headers": "X-Request-Id"}
    other = ask(edge.http, generous, origin="https://evil.test")
    assert cors_headers(other) == {}
    assert other.headers["vary"] == "Cookie,Origin"
    assert ask(edge.http, "/", "OPTIONS", origin=PAGE).headers["x-app"] == "api"


def test_wildcards_of_cors_follow_the_gateway_api(edge: Edge) -> None:
    origins = ["https://*.example.com", "HTTP://Local.test:80", "http://*:8080"]
    edge.route(rule(Filters={"CORS": {"AllowOrigins": origins, "AllowMethods": "*", "AllowHeaders": "*"}}))
    echoed = cors_headers(preflight(edge, access_control_request_headers="x-a,x-b"))
    assert echoed == {"allow-origin": PAGE, "allow-methods": "PUT", "allow-headers": "x-a,x-b", "max-age": "5"}
    for origin in ("https://a.b.example.com", "http://local.test", "http://any.test:8080"):
        assert preflight(edge, origin=origin).headers[ALLOW_ORIGIN] == origin
    for origin in ("https://example.com", "https://aexample.com", f"{PAGE}:8443", "http://app.example.com", "null"):
        assert cors_headers(preflight(edge, origin=origin)) == {}


def test_preflight_finds_the_rule_of_its_request(edge: Edge) -> None:
    def with_age(seconds: int, **match: Any) -> Any:
        return rule(Filters={"CORS": {"AllowOrigins": "*", "MaxAge": seconds}}) | {"Matches": match}

    edge.route(
        with_age(1, Method="PUT"), with_age(2, Headers={"Name": "X-Beta", "Match": "exact", "Value": "1"}), rule()
    )
    assert cors_headers(preflight(edge))["max-age"] == "1"
    assert cors_headers(preflight(edge, method="GET", access_control_request_headers="a,x-beta"))["max-age"] == "2"
    assert preflight(edge, method="GET", access_control_request_headers="x-beta2").headers["x-app"] == "api"


FETCH = """async ([url, options]) => {
  try {
    const response = await fetch(url, {credentials: "include", method: "PUT", ...options});
    return {status: response.status, app: response.headers.get("x-app"), text: await response.text()};
  } catch (error) {
    return {status: "blocked"};
  }
}"""
FIRST_PIECE = """async ([url, options]) => {
  const response = await fetch(url, options);
  return new TextDecoder().decode((await response.body.getReader().read()).value);
}"""


def test_chromium_calls_another_origin_with_credentials(edge: Edge) -> None:
    host = edge.agent.host
    with closing(App(host, "page")) as site, closing(App(host, "other")) as other, chromium() as browser:
        policy = {"AllowOrigins": f"http://{host}:{site.port}", "AllowCredentials": True, "ExposeHeaders": "x-app"}
        filters = {"CORS": policy | {"AllowMethods": "PUT", "AllowHeaders": "authorization"}, **requiring("sso")}
        edge.route(
            rule(Filters=filters | {"MaxRequestBytes": 1000}, ResponseFilters={"Compress": True}),
            rule("/admin", Filters=filters | {"ClientNetworks": {"Allow": OFFICE}}),
        )
        page = browser.new_page()

        def fetch(path: str, **options: Any) -> Any:
            return page.evaluate(FETCH, [f"http://{host}:{edge.http[1]}{path}", options])

        page.goto(f"http://{host}:{site.port}/")
        page.evaluate("document.cookie = 'session=secret'")
        called = fetch("/orders", **bearer())
        assert (called["status"], called["app"]) == (200, "api")
        assert "session=secret" in called["text"]
        assert fetch("/text?content-type=text/plain", **bearer())["text"] == TEXT.decode()
        edge.app.may_go_on.clear()
        streamed = f"http://{host}:{edge.http[1]}/text?content-type=text/plain&streamed=1"
        assert page.evaluate(FIRST_PIECE, [streamed, bearer()]) == TEXT[:15].decode()
        edge.app.may_go_on.set()
        assert fetch("/orders")["status"] == 401
        assert fetch("/admin", **bearer())["status"] == 403
        assert fetch("/orders", body="x" * 3_000_000, **bearer())["status"] == 413
        page.goto(f"http://{host}:{other.port}/")
        assert fetch("/orders", **bearer())["status"] == "blocked"
        assert edge.app.seen["/orders"] == 1


# -- client networks --------------------------------------------------------------------------------------------------


@pytest.fixture
def restricted(edge: Edge) -> Edge:
    edge.route(rule(), rule("/admin", Filters={"ClientNetworks": LISTS}), rule("/admin/public"))
    return edge


def test_forged_address_passes_no_network_list(restricted: Edge) -> None:
    at = restricted.http
    assert status_of(connect(at, OFFICE)) == 200
    assert status_of(connect(at), "/") == 200
    for header in ("x-forwarded-for", "x-real-ip", "x-envoy-external-address", "x-rostra-source", "forwarded"):
        assert status_of(connect(at), **{header: OFFICE}) == 403
    with pytest.raises(ConnectionError):
        status_of(connect(at, claimed=OFFICE))
    assert status_of(connect(at, BALANCER, OUTSIDE), x_forwarded_for=OFFICE) == 403
    eventually("the flows name the cause", lambda: "edge: client network" in denials(restricted))
    checked = restricted.agent.rostra("mesh", "check", "-path=/admin", "behind").out
    assert "its ClientNetworks refuse this host" in checked, checked


def test_network_list_judges_the_address_that_a_load_balancer_reports(restricted: Edge) -> None:
    for address, is_admitted in CLIENTS.items():
        wanted = 200 if is_admitted else 403
        assert status_of(connect(restricted.http, BALANCER, address)) == wanted, address
        assert status_of(connect(restricted.behind, OFFICE), x_forwarded_for=f"{OFFICE}, {address}") == wanted, address
    assert status_of(connect(restricted.behind), x_forwarded_for="192.0.2.1:5000") == 200


def test_unreadable_client_does_not_get_the_access_of_its_load_balancer(restricted: Edge) -> None:
    assert status_of(connect(restricted.behind, OFFICE)) == 200
    for forwarded in ("unknown", f"{OFFICE}, _hidden", "\xff, 198.51.100.1:5000"):
        assert status_of(connect(restricted.behind, OFFICE), x_forwarded_for=forwarded) == 403
        assert status_of(connect(restricted.behind, OFFICE), "/", x_forwarded_for=forwarded) == 200


def test_other_spelling_of_a_path_passes_no_network_list(restricted: Edge) -> None:
    for path in ("//admin", "/%61dmin", "/ADMIN", "/a/../admin", "/a/..%2Fadmin", "/admin/public/..%2Fsecret"):
        assert status_of(connect(restricted.http), path) == 403, path
        assert status_of(connect(restricted.http, OFFICE), path) == 200, path
    for path in ("/admin/public", "/a//b", "/a%2Fb;c"):
        assert status_of(connect(restricted.http), path) == 200, path


def test_list_of_an_expression_covers_its_other_spellings(edge: Edge) -> None:
    matches = {"Path": {"Match": "regex", "Value": "/a/[0-9]+/edit"}}
    edge.route(rule(), rule(Filters={"ClientNetworks": LISTS}, Matches=matches))
    paths = ("/a/1/edit", "/A/1/EDIT", "/a/1/edit/", "//a/1/edit", "/a/1", "/b//c")
    assert [status_of(connect(edge.http), path) for path in paths] == [403, 403, 403, 403, 200, 200]


def statuses(edge: Edge, paths: str, source: str = OUTSIDE, **headers: str) -> dict[str, int]:
    return {path: status_of(connect(edge.http, source), path, **headers) for path in paths.split()}


def each(status: int, paths: str) -> dict[str, int]:
    return dict.fromkeys(paths.split(), status)


def test_list_leaves_ambiguous_paths_alone_that_cannot_mean_its_path(restricted: Edge) -> None:
    public = "/a%2520b /a%252Fb /a/..%2Fb"
    closed = "/%2561dmin /%2541DMIN /%25%36%31dmin /%252561dmin /a/%252e%252e%252Fadmin /a/..;/admin"
    assert statuses(restricted, f"{public} {closed}") == each(200, public) | each(403, closed)


each_protection = pytest.mark.parametrize(
    ("filters", "refused"), [({"ClientNetworks": LISTS}, 403), (requiring("sso"), 401)], ids=["networks", "jwt"]
)


@each_protection
def test_rewrite_leads_past_no_protection(edge: Edge, filters: Any, refused: int) -> None:
    routes = [
        {"Match": {"HTTP": {"PathPrefix": prefix}}, "Destination": {"PrefixRewrite": path}}
        for prefix, path in {"/beta/": "/", "/old": "/", "/panel/": "/admin/users/"}.items()
    ]
    write(edge.agent, entry("service-router", "api", Routes=routes))
    others = [{"Path": {"Match": "regex", "Value": "/a/[0-9]+/edit"}}, {"Path": {"Match": "exact", "Value": "/b/key"}}]
    rewrites = {"/v1/": "/", "/v2": "/b", "/alias": "/admin", "/hook": "/admin/hook"}
    closed = (
        "/v1/admin /v1/ADMIN/x?a=b /v1/a/1/edit /v2/key /alias /alias/x /beta/admin /beta/b/key/ /old/admin /oldadmin "
        "/old./admin /old../admin /panel/1"
    )
    public = "/v1/ok /v1/a/1 /v1/admin/public /v2/admin /v2/keys /hook /beta/ok /beta/ok?next=/admin /old/ok"
    try:
        edge.route(
            rule(),
            rule("/admin", Filters=filters),
            rule("/admin/public"),
            rule(Filters=filters, Matches=others),
            *(rule(prefix, Filters={"URLRewrite": {"Path": path}}) for prefix, path in rewrites.items()),
        )
        eventually("the router applies", lambda: ask(edge.http, "/beta/ok").json()["path"] == "/ok")
        assert statuses(edge, f"{closed} {public}") == each(refused, closed) | each(200, public)
        assert statuses(edge, closed, OFFICE, **bearer()["headers"]) == each(200, closed)
        assert ask(edge.http, "/v1/admin/x", **bearer()["headers"]).status == (200 if refused == 401 else 403)
        assert status_of(connect(edge.http), "/hook/..%2Fusers") in (400, 403)
    finally:
        edge.agent.said("config", "delete", "-kind=service-router", "-name=api")


def test_rewriting_rule_stays_open_beside_a_list_for_all_other_paths(edge: Edge) -> None:
    edge.route(rule(Filters={"ClientNetworks": LISTS}), rule("/pub", Filters={"URLRewrite": {"Path": "/"}}), rule("/s"))
    public = "/pub/a /s/a%2520b"
    closed = "/a /s/..%2Fa /s/%252e%252e/a"
    assert statuses(edge, f"{public} {closed}") == each(200, public) | each(403, closed)


@each_protection
def test_route_with_host_names_hides_no_protection_of_its_service(edge: Edge, filters: Any, refused: int) -> None:
    rules = [rule(), rule("/admin/public"), rule("/v1/", Filters={"URLRewrite": {"Path": "/"}}), rule("/same")]
    write(edge.agent, entry("http-route", "pub", Parents={"Name": "edge"}, Hostnames="pub.test", Rules=rules))
    edge.route(*(rule(prefix, Filters=filters) for prefix in ("/", "/admin", "/job:run", "/same")))
    closed = "/admin /ADMIN/x /v1/admin /job:run /job%3Arun"
    public = "/ /admin/public /v1/ok /same/x"
    assert statuses(edge, f"{closed} {public}", host="pub.test") == each(refused, closed) | each(200, public)
    assert statuses(edge, closed, OFFICE, host="pub.test", **bearer()["headers"]) == each(200, closed)
    ambiguous = statuses(edge, "/a/..%2Fadmin /a/..%2Fb", host="pub.test")
    assert [*ambiguous.values()] == ([403, 200] if "ClientNetworks" in filters else [400, 400])


def test_route_with_host_names_and_its_own_jwt_needs_no_second_one(edge: Edge) -> None:
    rules = rule(Filters=requiring("sso"))
    write(edge.agent, entry("http-route", "pub", Parents={"Name": "edge"}, Hostnames="pub.test", Rules=rules))
    admins = {"Name": "sso", "VerifyClaims": {"Path": ["role"], "Value": "nobody has it"}}
    edge.route(rule("/admin", Filters={"JWT": {"Providers": admins}}))
    assert ask(edge.http, "/admin", **bearer()["headers"]).status == 403
    assert ask(edge.http, "/admin", host="pub.test", **bearer()["headers"]).status == 200


@each_protection
def test_protection_of_a_query_covers_its_other_spellings(edge: Edge, filters: Any, refused: int) -> None:
    tests = [("debug", "exact", "1"), ("id", "regex", "^[0-9]+$"), ("trace", "present", "")]
    matches = [{"Query": {"Name": name, "Match": way, "Value": value}} for name, way, value in tests]
    edge.route(rule(), rule(Filters=filters, Matches=matches))
    closed = "/?debug=1 /?debug=%31 /?debug=0&debug=1 /?%64ebug=1&a /?id=a&id=1 /?id=%31 /?%74race"
    public = "/ /?debug=0 /?debug=10 /?nodebug=1 /?a=debug=1 /?id=a /?traces"
    assert statuses(edge, f"{closed} {public}") == each(refused, closed) | each(200, public)
    assert statuses(edge, closed, OFFICE, **bearer()["headers"]) == each(200, closed)


def test_list_of_one_method_covers_head_and_applies_to_open_connections(edge: Edge) -> None:
    edge.route(rule())
    with client(connect(edge.http)) as kept:
        assert ask(kept).status == 200
        filters = {"ClientNetworks": {"Deny": OUTSIDE}, "MaxRequestBytes": 1, "CORS": {"AllowOrigins": "*"}}
        edge.route(rule(), rule(Filters=filters, ResponseFilters={"Compress": True}) | {"Matches": {"Method": "GET"}})
        answers = [ask(kept, "/", method) for method in ("GET", "HEAD", "POST")]
    assert [one.status for one in answers] == [403, 403, 200]
    assert [one.headers["connection"] for one in answers] == [None] * 3  # a draining listener would close it


def is_served(connection: socket.socket) -> bool:
    with connection, suppress(ConnectionError):
        return connection.recv(5) == b"hello"
    return False


def test_tcp_route_greets_only_listed_clients_and_keeps_their_connections(edge: Edge) -> None:
    route = next(one for one in example("Restrict client networks") if one["Kind"] == "tcp-route")
    write(edge.agent, {name: value for name, value in route.items() if name != "Filters"})
    eventually("db is served", lambda: is_served(connect(edge.tcp, BALANCER, OUTSIDE)))
    with connect(edge.tcp, BALANCER, "192.0.2.1") as kept:
        assert kept.recv(5) == b"hello"
        write(edge.agent, route)
        eventually("the lists apply", lambda: not is_served(connect(edge.tcp, BALANCER, OUTSIDE)))
        for address, is_admitted in CLIENTS.items():
            assert is_served(connect(edge.tcp, BALANCER, address)) is is_admitted, address
        assert not is_served(connect(edge.tcp, claimed="192.0.2.1"))
        kept.sendall(b"ping")
        assert kept.recv(4)
    eventually(
        "the flows name the cause",
        lambda: any("(unknown)" in one and "client network" in one for one in denials(edge).splitlines()),
    )
    assert "its ClientNetworks refuse this host" in edge.agent.rostra("mesh", "check", "edge", "db").out
    write(edge.agent, route | {"Filters": {"ClientNetworks": {"Deny": "0.0.0.0/0"}}})
    eventually("the lists apply", lambda: not is_served(connect(edge.tcp, BALANCER, "192.0.2.1")))
    assert is_served(connect(edge.tcp, BALANCER, "2001:db9::1"))


# -- size -------------------------------------------------------------------------------------------------------------


@pytest.fixture
def limited(edge: Edge) -> Edge:
    edge.route(rule(Filters={"MaxRequestBytes": 1000}), rule("/large", Filters={"MaxRequestBytes": 5 << 30}))
    edge.app.uploads.clear()
    edge.app.received = 0
    return edge


def upload(at: At, body: Any, path: str = "/upload", **headers: str) -> int:
    with closing(http.client.HTTPConnection(*at, timeout=60)) as connection:
        with suppress(ConnectionError):  # the response can come before the end of the body
            connection.request("POST", path, body, headers)
        return connection.getresponse().status


def test_request_with_a_larger_length_gets_413_and_reaches_no_application(limited: Edge) -> None:
    assert upload(limited.http, bytes(1001)) == 413
    assert upload(limited.http, bytes(20 << 20)) == 413
    assert upload(limited.http, bytes(1000)) == 200
    assert upload(limited.http, iter([bytes(1 << 20)] * 5), "/large/upload") == 200
    assert limited.app.uploads == [1000, 5 << 20]
    eventually("the flows name the cause", lambda: "edge: request too large" in denials(limited))


def test_chunked_body_streams_until_the_limit_and_is_then_aborted(limited: Edge) -> None:
    def pieces() -> Iterator[bytes]:
        yield bytes(1000)
        eventually("the application has the first piece", lambda: limited.app.received == 1000)
        yield b"x"

    assert upload(limited.http, pieces()) == 413
    eventually("the application's request is aborted", lambda: limited.app.uploads == ["aborted"])


def test_http2_body_streams_until_the_limit_and_is_then_aborted(limited: Edge) -> None:
    h2 = H2Connection()
    h2.initiate_connection()
    h2.send_headers(1, [(":method", "POST"), (":scheme", "http"), (":authority", "shop.test"), (":path", "/upload")])
    h2.send_data(1, bytes(1000))
    with connect(limited.http) as connection:
        connection.sendall(h2.data_to_send())
        eventually("the application has the first piece", lambda: limited.app.received == 1000)
        h2.send_data(1, b"x", end_stream=True)
        connection.sendall(h2.data_to_send())
        events = (event for data in iter(lambda: connection.recv(65536), b"") for event in h2.receive_data(data))
        response = next(event for event in events if isinstance(event, ResponseReceived))
    assert dict(response.headers)[b":status"] == b"413"
    eventually("the application's request is aborted", lambda: limited.app.uploads == ["aborted"])


def test_websocket_is_neither_limited_nor_compressed(edge: Edge) -> None:
    edge.route(rule(Filters={"MaxRequestBytes": 100}, ResponseFilters={"Compress": True}))
    offer = {"connection": "upgrade", "upgrade": "websocket", "sec_websocket_version": "13"}
    with client(connection := connect(edge.http)) as one:
        assert ask(one, "/ws", **offer, sec_websocket_key="A" * 22 + "==", accept_encoding="gzip").status == 101
        for _ in range(5):
            connection.sendall(b"\x81\xe4\0\0\0\0" + b"a" * 100)
            assert connection.recv(102) == b"\x81\x64" + b"A" * 100


def test_claim_of_an_upgrade_lifts_no_limit(limited: Edge) -> None:
    assert upload(limited.http, bytes(2000), upgrade="websocket") == 413
    assert upload(limited.http, bytes(2000), upgrade="h2c", connection="upgrade") == 413
    assert upload(limited.http, bytes(2000), upgrade="websocket", connection="upgrade") == 413
    assert limited.app.uploads == []


def test_example_of_size_limits_has_a_larger_one_for_uploads(edge: Edge) -> None:
    edge.route(*example("Limit the size of requests")[0]["Rules"])
    assert [upload(edge.http, iter([bytes(2 << 20)]), path) for path in ("/upload", "/")] == [200, 413]


# -- compression ------------------------------------------------------------------------------------------------------


@pytest.fixture
def compressing(edge: Edge) -> Edge:
    edge.route(*example("Compress responses")[0]["Rules"])
    return edge


def text(edge: Edge, accepted: str = "gzip", **headers: str) -> Answer:
    query = {name.replace("_", "-"): value for name, value in ({"content_type": "text/html"} | headers).items()}
    return ask(edge.http, f"/text?{urlencode(query)}", accept_encoding=accepted)


def test_text_is_compressed_as_the_client_accepts_it(compressing: Edge) -> None:
    answer = text(compressing, content_type="application/json; charset=utf-8", etag='"v1"')
    assert gzip.decompress(answer.body) == TEXT
    assert answer.headers["etag"] == 'W/"v1"'
    assert answer.headers["vary"] == "Accept-Encoding"
    assert text(compressing, "gzip, deflate, br").headers["content-encoding"] == "br"
    plain = text(compressing, "identity", etag='"v1"')
    assert plain.body == TEXT
    assert plain.headers["etag"] == '"v1"'


def test_ranges_encoded_bodies_and_other_types_stay_as_they_are(compressing: Edge) -> None:
    for headers in (
        {"status": "206", "content_range": f"bytes 0-{len(TEXT) - 1}/99999"},
        {"cache_control": "no-transform"},
        {"content_digest": "sha-256=:AA==:"},
        *({"content_type": one} for one in ("", "image/png", "application/grpc", "text/event-stream")),
    ):
        assert text(compressing, "br, gzip", **headers).body == TEXT, headers
    assert gzip.decompress(text(compressing, "br, gzip", content_encoding="gzip").body) == TEXT


@pytest.mark.parametrize("content_type", ["text/event-stream", "application/x-ndjson", "text/plain"])
def test_compression_holds_back_no_streamed_response(compressing: Edge, content_type: str) -> None:
    compressing.app.may_go_on.clear()
    with client(connect(compressing.http)) as one:
        one.request("GET", f"/text?streamed=1&content-type={content_type}", headers={"accept-encoding": "gzip"})
        response = one.getresponse()
        assert response.headers["content-encoding"] == ("gzip" if content_type == "text/plain" else None)
        decoded = zlib.decompressobj(31).decompress if content_type == "text/plain" else bytes
        first = decoded(response.read1())
        compressing.app.may_go_on.set()
        assert (first, decoded(response.read())) == (TEXT[:15], TEXT[15:])

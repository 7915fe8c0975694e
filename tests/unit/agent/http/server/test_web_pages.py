"""A foreign web page needs a token. The headers are those that Chromium sends; tests/e2e/ has the real browser."""

import socket

import pytest

from rostra.agent.config import Config
from rostra.runtime.network import web_pages
from tests.support.acl_cluster import MANAGEMENT_TOKEN, acl_cluster
from tests.support.api.server import Api

#: A page can change the values of all but the last two, and in some browsers the user agent.
ALWAYS_SENT = {"Accept": "*/*", "Accept-Language": "en", "Accept-Encoding": "gzip", "Connection": "keep-alive"}
BROWSER = ALWAYS_SENT | {"User-Agent": "Mozilla/5.0 (X11; Linux x86_64) AppleWebKit/537.36 (KHTML, like Gecko)"}
CROSS_SITE = BROWSER | {"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Mode": "no-cors", "Sec-Fetch-Dest": "empty"}
FOREIGN = {"Origin": "http://page.test"}
ALLOW = {"SourceName": "web", "DestinationName": "db", "Action": "allow"}
OTHER_CLIENTS = {
    "curl": {"User-Agent": "curl/8", "Accept": "*/*"},
    "node": ALWAYS_SENT | {"User-Agent": "node", "Accept-Language": "*", "Sec-Fetch-Mode": "cors"},
    "java": {"User-Agent": "Java/25", "Accept": "*/*", "Connection": "keep-alive"},
    "powershell": {"User-Agent": "Mozilla/5.0 (Windows NT 10.0; en-US) PowerShell/7.5", "Connection": "Keep-Alive"},
    "go after a redirect": {"User-Agent": "Go-http-client/1.1", "Referer": "http://other.test/"},
    "with a language": {"Accept-Language": "de"},
}


def at(api: Api, name: str) -> dict[str, str]:
    return {"Host": f"{name}:{api.port}"}


@pytest.mark.parametrize(
    "headers",
    [
        FOREIGN,
        BROWSER | FOREIGN,
        CROSS_SITE | FOREIGN,
        BROWSER | {"Origin": "null"},
        BROWSER | {"Origin": "http://127.0.0.1:1"},
        BROWSER | {"Origin": "http://127.0.0.1:1", "Sec-Fetch-Site": "same-site"},
        CROSS_SITE | FOREIGN | {"Sec-Fetch-Mode": "navigate", "Sec-Fetch-Dest": "document"},
    ],
)
async def test_cross_origin_write_is_refused(api, headers):
    reply = await api.call("POST", "/v1/connect/intentions", ALLOW, headers)

    assert reply.status == 403
    assert reply.headers["X-Rostra-Outcome"] == "refused"
    assert "http_config.response_headers" in reply.text
    assert (await api.get("/v1/connect/intentions")).json == []


@pytest.mark.parametrize("destination", ["empty", "image", "script", "iframe"])
async def test_cross_origin_read_is_refused(api, destination):
    reply = await api.call("GET", "/v1/catalog/nodes", None, CROSS_SITE | {"Sec-Fetch-Dest": destination})

    assert reply.status == 403


@pytest.mark.parametrize("name", ["page.test", "PAGE.test.", "localhost.page.test", "127.0.0.1.page.test"])
@pytest.mark.parametrize(
    "headers",
    [
        BROWSER,
        {"User-Agent": BROWSER["User-Agent"]},
        ALWAYS_SENT | {"User-Agent": "node", "Accept-Language": "", "Accept": ""},
        BROWSER | {"X-Forwarded-For": "192.0.2.1", "X-Forwarded-Host": "localhost", "X-Rostra-Web-UI": "1"},
        BROWSER | {"X-Consul-Token": "made-up"},
    ],
)
async def test_rebound_name_is_refused(api, name, headers):
    headers = headers | at(api, name)

    write = await api.call("PUT", "/v1/kv/a", "1", headers | {"Origin": f"http://{headers['Host']}"})
    read = await api.call("GET", "/v1/catalog/nodes", None, headers)

    assert write.status == 403
    assert read.status == 403
    assert "/etc/hosts" in read.text
    assert (await api.get("/v1/kv/a")).status == 404


async def test_only_a_real_token_admits_a_foreign_page(tmp_path):
    async with acl_cluster(tmp_path, acl_default_allow=True) as (_, (api,)):
        for page in (CROSS_SITE | FOREIGN, BROWSER | at(api, "page.test")):
            for method, path in (("PUT", "/v1/kv/a"), ("GET", "/v1/kv/a"), ("GET", "/v1/status/leader")):
                statuses = [
                    (await api.call(method, f"{path}?token={token}", None, page)).status
                    for token in (MANAGEMENT_TOKEN, "", "anonymous", "made-up")
                ]

                assert statuses == [200, 403, 403, 403]


@pytest.mark.parametrize(("method", "later_key"), [("GET", "a"), ("GET", "b"), ("PUT", "b")])
async def test_fast_path_repeats_nothing_that_another_listener_allowed(api, method, later_key):
    _, other_port = await api.server.listen_tcp("127.0.0.1", 0)
    other = Api(api.host, other_port, api.servers, api.agent, api.server)
    headers = BROWSER | at(api, "page.test")
    await api.put("/v1/kv/a", "1")
    for _ in range(3):
        assert (await other.call(method, "/v1/kv/a", None, headers)).status == 200

    assert (await api.call(method, f"/v1/kv/{later_key}", None, headers)).status == 403


@pytest.mark.parametrize("client", OTHER_CLIENTS)
@pytest.mark.parametrize("name", ["host.docker.internal", "consul.example.com"])
async def test_client_that_is_no_browser_may_use_any_name(api, client, name):
    headers = OTHER_CLIENTS[client] | at(api, name)

    assert (await api.call("PUT", "/v1/kv/a", "1", headers)).status == 200
    assert (await api.call("GET", "/v1/kv/a", None, headers)).status == 200


@pytest.mark.parametrize(
    "name",
    [
        *("localhost", "ui.localhost", "127.0.0.1", "[::1]", "192.0.2.1", "consul", "host.docker.internal"),
        *("consul.service.consul", "ui.other.example", "n1.example.com", "host.example.com", "listed.example.com"),
    ],
)
async def test_browser_may_use_a_name_that_no_outsider_controls(serve, name, monkeypatch, tmp_path):
    (tmp_path / "hosts").write_text("127.0.1.1 Listed.example.com listed # page.test\n")
    monkeypatch.setattr(web_pages, "HOSTS_FILE", str(tmp_path / "hosts"))
    monkeypatch.setattr(socket, "gethostname", lambda: "host.example.com")
    api = await serve(config=Config(node_name="n1.example.com", alt_domain="other.example."))
    headers = BROWSER | at(api, name) | {"Origin": f"http://{name}:{api.port}"}

    assert (await api.call("PUT", "/v1/kv/a", "1", headers)).status == 200
    assert (await api.call("GET", "/v1/kv/a", None, BROWSER | at(api, "page.test"))).status == 403


@pytest.mark.parametrize(
    "headers",
    [
        {"Host": "ui.example.com", "Origin": "https://ui.example.com"},
        {"Host": "ui.example.com:443", "Origin": "https://ui.example.com"},
        {"Host": "ui.example.com:1", "Origin": "http://ui.example.com:1"},
        {"Origin": "https://ui.example.com", "Sec-Fetch-Site": "same-origin"},
        {"Origin": "http://ui.example.com", "X-Forwarded-Host": "ui.example.com"},
        {"Origin": "http://ui.example.com", "X-Rostra-Web-UI": "1"},
    ],
)
async def test_page_behind_a_reverse_proxy_may_write(api, headers):
    assert (await api.call("PUT", "/v1/kv/a", "1", BROWSER | headers)).status == 200


@pytest.mark.parametrize(("allowed", "status"), [("http://page.test", 200), ("*", 200), ("http://page.test:1", 403)])
async def test_origin_in_the_response_headers_is_allowed(serve, allowed, status):
    api = await serve(config=Config(http_response_headers={"access-control-allow-origin": allowed}))

    write = await api.call("POST", "/v1/connect/intentions", ALLOW, CROSS_SITE | FOREIGN)
    read = await api.call("GET", "/v1/catalog/nodes", None, CROSS_SITE | {"Referer": "http://page.test/a"})

    assert write.status == status
    assert read.status == status


@pytest.mark.parametrize(("allowed", "status"), [("http://page.test:1", 200), ("*", 403)])
async def test_only_a_named_origin_makes_its_name_known(serve, allowed, status):
    api = await serve(config=Config(http_response_headers={"Access-Control-Allow-Origin": allowed}))

    assert (await api.call("GET", "/v1/catalog/nodes", None, BROWSER | at(api, "page.test"))).status == status


@pytest.mark.parametrize("path", ["/ui/", "/ui/oidc/callback?code=a&state=b", "/v1/catalog/nodes"])
async def test_link_from_another_site_opens(serve, path):
    api = await serve(config=Config(dev=True))
    link = CROSS_SITE | {"Sec-Fetch-Mode": "navigate", "Sec-Fetch-Dest": "document", "Referer": "http://page.test/"}

    assert (await api.call("GET", path, None, link)).status == 200


async def test_preflight_needs_no_token(api):
    assert (await api.call("OPTIONS", "/v1/kv/a", None, CROSS_SITE | FOREIGN)).status == 200

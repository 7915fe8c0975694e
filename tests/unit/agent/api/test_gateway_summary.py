"""The summary of a gateway for the web UI.

tests/e2e/observability/test_web_ui.py covers an API gateway with a real Envoy.
"""

import asyncio

from rostra.agent.api.gateway_summary import _presented, _Target, _targets
from rostra.runtime.clients.client_tls import client_context

PATH = "/v1/internal/page/gateway/"


async def test_ingress_listeners_have_their_hosts_and_inherit_tls(api):
    services = [{"Name": "web", "Hosts": ["shop.example.com:8443", "*.example.org"]}, {"Name": "api"}]
    listeners = [{"Port": 8443, "Protocol": "http", "Services": services}]
    entries = [
        {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}},
        {"Kind": "ingress-gateway", "Name": "door", "TLS": {"Enabled": True}, "Listeners": listeners},
    ]
    assert (await api.put("/v1/config/apply", {"Write": entries})).status == 200
    (listener,) = (await api.get(PATH + "door")).json["Listeners"]
    assert listener["TLS"]
    assert [(rule["Hostnames"], rule["Backends"][0]["Name"]) for rule in listener["Rules"]] == [
        (["shop.example.com:8443", "*.example.org"], "web"),
        (["api.ingress.*"], "api"),
    ]
    assert [target.hostname for target in _targets({"n": "127.0.0.1"}, [listener])] == ["shop.example.com", ""]


async def test_terminating_gateway_lists_its_services_and_an_unknown_gateway_is_null(api):
    services = [{"Name": "billing", "CAFile": "/ca.pem", "SNI": "billing.example.com"}]
    await api.put("/v1/config", {"Kind": "terminating-gateway", "Name": "exit", "Services": services})
    assert (await api.get(PATH + "exit")).json["Services"] == services
    assert (await api.get(PATH + "none")).json is None


async def test_listener_that_closes_during_the_handshake_is_reported():
    async with await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0) as server:
        target = _Target("n", "127.0.0.1", server.sockets[0].getsockname()[1], "")
        found = await _presented(target, client_context(verify=False))
    assert "TLS handshake" in found["Error"]
    assert "ExpiresMs" not in found

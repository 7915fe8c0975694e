"""What a gateway logs about the addresses in a PROXY header."""

from rostra.agent.proxies.xds.shapes import LISTENERS
from rostra.mesh.entries import key_of
from rostra.mesh.gateways import INGRESS
from tests.support.mesh.static_envoy import compiled_for
from tests.support.mesh_entries import entry, intentions


def test_connection_that_reaches_no_filter_chain_is_logged_with_the_addresses_of_its_socket():
    config = {"envoy_gateway_proxy_protocol_sources": ["10.0.0.5"]}
    entries = (
        entry("proxy-defaults", "global", Config=config, AccessLogs={"Enabled": True}),
        entry(INGRESS, "ingress", Listeners=[{"Port": 8080, "Services": [{"Name": "api"}]}]),
        intentions("api", web="allow"),
    )
    compiled = compiled_for(INGRESS, {key_of(one): one for one in entries})
    (listener,) = (body for key, body in compiled.resources.items() if key[0] == LISTENERS)
    formats = repr(listener["access_log"])
    assert "%DOWNSTREAM_DIRECT_LOCAL_ADDRESS%" in formats
    assert "%DOWNSTREAM_LOCAL_ADDRESS" not in formats
    assert "%DOWNSTREAM_REMOTE_ADDRESS" not in formats

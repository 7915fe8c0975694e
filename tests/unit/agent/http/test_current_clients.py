"""Requests as the current Go client sends them: repeated headers, and empty fields that Rostra does not know."""

import asyncio
from uuid import uuid4

import pytest

from rostra.agent.definitions.fields import drop_empty_unknown
from rostra.agent.definitions.schema import SERVICE
from rostra.cli.entry_files import read_files
from rostra.mesh.entries import decode
from rostra.server.state.mesh.ca import SetRoot
from tests.support.api.samples import ROOT

PUT = b"PUT /v1/kv/a HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n%s\r\n%s"
CLOSE = b"Connection: close\r\n"
TYPES = b"Content-Type: application/octet-stream\r\ncontent-type: application/json\r\n"
NODE = {"Node": "n9", "Address": "10.9.0.1"}


@pytest.mark.parametrize(
    "name", [b"Content-Type", b"User-Agent", b"ETag", b"Server", b"Max-Forwards", b"Content-Location", b"Content-Range"]
)
async def test_repeated_header_is_accepted(api, name):
    lines = b"%s: 1\r\nAccept: */*\r\n%s: 2\r\n%s: 3\r\n" % (name, name.lower(), name.upper())
    assert (await api.raw(PUT % (1, lines + CLOSE, b"v"))).startswith(b"HTTP/1.1 200")


@pytest.mark.parametrize(
    "lines",
    [b"Content-Length: 1\r\n", b"Content-Length: 2\r\n", b"Host: y\r\n", b"Transfer-Encoding: chunked\r\n" * 2],
)
async def test_repeated_framing_header_is_refused(api, lines):
    assert (await api.raw(PUT % (1, TYPES + lines + CLOSE, b"v"))).split()[1] == b"400"
    assert (await api.get("/v1/kv/a")).status == 404


@pytest.mark.parametrize("size", [1, 7, 4096])
async def test_repeated_headers_in_any_pieces_leave_the_body_unchanged(api, size):
    body = b"\r\n" + TYPES * 2
    sent = PUT % (len(body), TYPES, body) + PUT % (len(body), TYPES + CLOSE, body)
    reader, writer = await asyncio.open_connection(api.host, api.port)
    for at in range(0, len(sent), size):
        writer.write(sent[at : at + size])
        await asyncio.sleep(0)
        await asyncio.sleep(0)
    assert (await reader.read()).count(b"HTTP/1.1 200") == 2
    writer.close()
    assert (await api.get("/v1/kv/a?raw")).body == body


@pytest.mark.parametrize(
    ("method", "path", "body_with"),
    [
        ("PUT", "/v1/catalog/register", lambda more: {**NODE, "Checks": [{"Name": "c", **more}]}),
        ("PUT", "/v1/txn", lambda more: [{"Check": {"Verb": "set", "Check": {"Node": "s1", "Name": "c", **more}}}]),
        ("POST", "/v1/query", lambda more: {"Name": str(uuid4()), "Service": {"Service": "s", "Failover": more}}),
        ("PUT", "/v1/config", lambda more: {"Kind": "service-defaults", "Name": "s", "MeshGateway": more}),
        ("PUT", "/v1/config/apply", lambda more: {"Write": [{"Kind": "service-defaults", "Name": "s", **more}]}),
    ],
)
async def test_unknown_field_is_ignored_only_if_empty(api, method, path, body_with):
    for empty in (None, 0, "", False, [], {"A": [{"B": 0}], "C": None}):
        reply = await api.call(method, path, body_with({"Later": empty}))
        assert reply.status == 200, reply.text
        assert reply.headers["X-Rostra-Warning"].endswith('Later" was ignored')
    for value in (1, "0", True, ["x"], {"A": [{"B": 0.5}]}):
        reply = await api.call(method, path, body_with({"Later": value}))
        assert reply.status == 400
        assert "Later" in reply.text


async def test_bodies_as_the_go_client_always_sends_them(api):
    query = {"Name": "q", "Service": {"Service": "s", "SamenessGroup": "", "Failover": {"Targets": None}}}
    assert (await api.call("POST", "/v1/query", query)).status == 200
    listener = {"Name": "l", "Port": 80, "Protocol": "http"}
    gateway = {"Kind": "api-gateway", "Name": "g", "TLS": {"Enabled": False}, "Listeners": [listener]}
    assert (await api.put("/v1/config", gateway)).status == 200


def test_empty_unknown_fields_are_dropped_at_every_depth_of_a_definition():
    sidecar = {"A": 0, "Proxy": {"Upstreams": [{"B": "", "C": 1}], "Config": {"mine": 0}}}
    service = {"Name": "s", "Meta": {"mine": ""}, "check": {"D": None}, "Connect": {"SidecarService": sidecar}}
    assert drop_empty_unknown(SERVICE, service, is_json=False) == ["D", "A", "B"]
    assert service["Meta"] == {"mine": ""}
    assert sidecar == {"Proxy": {"Upstreams": [{"C": 1}], "Config": {"mine": 0}}}


def test_entry_file_with_an_empty_unknown_field_is_read_with_a_warning(tmp_path, capsys):
    (tmp_path / "a.hcl").write_text('Kind = "service-defaults"\nName = "s"\nLater = false\n')
    assert list(read_files([str(tmp_path)]).entries.values()) == [{"Kind": "service-defaults", "Name": "s"}]
    assert 'a.hcl:3:1: unknown field "Later" is empty and was ignored' in capsys.readouterr().err


def test_servers_still_refuse_every_unknown_field_of_an_entry():
    assert decode({"Kind": "service-defaults", "Name": "s", "Later": False}).errors


async def test_responses_have_the_headers_of_current_consul(api):
    for _ in range(3):  # the last one is a stored response
        headers = (await api.get("/v1/health/service/web")).headers
        assert headers["X-Consul-Default-ACL-Policy"] == "allow"
        assert headers["X-Consul-Query-Backend"] == "blocking-query"


async def test_discovery_chain_has_the_fields_of_current_consul(api):
    api.servers.apply(SetRoot(ROOT, "key"))
    await api.put("/v1/config", {"Kind": "service-resolver", "Name": "b", "ConnectTimeout": "7s"})
    a, b = [(await api.get(f"/v1/discovery-chain/{name}")).json["Chain"] for name in "ab"]
    assert a["Default"] is True
    assert "Default" not in b
    assert [target["ConnectTimeout"] for chain in (a, b) for target in chain["Targets"].values()] == ["5s", "7s"]


@pytest.mark.parametrize("name", ["NumRetrys", "num_retires"])
async def test_misspelled_field_is_refused_if_its_zero_has_a_meaning(api, name):
    router = {"Kind": "service-router", "Name": "s", "Routes": [{"Destination": {name: 0}}]}
    reply = await api.put("/v1/config", router)
    assert reply.status == 400, reply.text
    assert 'did you mean "NumRetries"' in reply.text, reply.text

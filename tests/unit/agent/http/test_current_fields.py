"""Fields of services, upstreams and checks that Consul added after 1.8, in files, the catalog and transactions."""

import pytest

from rostra.agent import config
from rostra.agent.definitions.definition import parse_service
from rostra.wire.errors import BadRequest

PORTS = [{"Name": "http", "Port": 80, "Default": True}, {"Name": "metrics", "Port": 9090, "Default": False}]
PLACE = {"Region": "eu", "Zone": "a"}
NODE = {"Node": "n1", "Address": "10.0.0.1"}


def with_upstream(**fields):
    upstream = {"DestinationName": "db", "LocalBindPort": 9191, **fields}
    return {"Name": "web", "Port": 80, "Connect": {"SidecarService": {"Proxy": {"Upstreams": [upstream]}}}}


async def test_catalog_keeps_named_ports_and_locality(api) -> None:
    service = {"Service": "web", "Ports": PORTS, "Locality": PLACE, "Partition": "default"}
    assert (await api.put("/v1/catalog/register", {**NODE, "Locality": PLACE, "Service": service})).status == 200
    (flat,) = (await api.get("/v1/catalog/service/web")).json
    assert flat["ServicePort"] == 80
    assert flat["ServicePorts"] == PORTS
    assert flat["ServiceLocality"] == PLACE
    (instance,) = (await api.get("/v1/health/service/web")).json
    assert instance["Node"]["Locality"] == PLACE
    assert instance["Service"]["Ports"] == PORTS
    written_back = await api.put(
        "/v1/txn", [{"Service": {"Verb": "set", "Node": "n1", "Service": instance["Service"]}}]
    )
    assert written_back.json["Results"][0]["Service"].items() >= {"Port": 80, "Ports": PORTS, "Locality": PLACE}.items()


async def test_catalog_keeps_a_socket_and_the_newer_fields_of_a_check(api) -> None:
    definition = {"TCP": "db:1", "TCPUseTLS": True, "TLSServerName": "db", "Interval": "10s"}
    check = {"Name": "up", "ExposedPort": 21500, "Interval": "10s", "Definition": definition}
    service = {"Service": "db", "SocketPath": "/run/db.sock"}
    assert (await api.put("/v1/catalog/register", {**NODE, "Service": service, "Check": check})).status == 200
    (shown,) = (await api.get("/v1/health/node/n1")).json
    assert shown.items() >= (check | {"Type": "tcp"}).items()
    assert (await api.get("/v1/catalog/service/db")).json[0]["ServiceSocketPath"] == "/run/db.sock"


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"Ports": PORTS, "Port": 81}, "differs from the default of Ports"),
        ({"Ports": PORTS[1:]}, "exactly one must have Default set, not 0"),
        ({"Ports": [*PORTS, {"Name": "HTTP", "Port": 1}]}, r"Ports\[2\].Name: \"HTTP\" is used twice"),
        ({"Ports": [{"Name": "a", "Default": True}]}, r"Ports\[0\].Port: 0 is not between"),
        ({"Ports": [{"Port": 1, "Default": True}]}, r"Ports\[0\].Name"),
        ({"SocketPath": "/a", "Port": 1}, "either a socket or an address"),
        ({"SocketPath": "/" + "a" * 107}, "the limit for a socket's path is 107"),
        (with_upstream(DestinationPeer="eu", Datacenter="dc2"), "both destination peer and datacenter"),
        (with_upstream(DestinationPeer="eu", DestinationType="prepared_query"), "peer for a prepared query"),
        (with_upstream(DestinationPartition="a"), "DestinationPartition is not supported"),
        ({"Proxy": {"AccessLogs": {"Enabled": True}}}, "AccessLogs is not supported: .*proxy-defaults"),
    ],
)
def test_invalid_or_unsupported_values_are_refused_by_name(fields, message) -> None:
    with pytest.raises(BadRequest, match=message):
        parse_service({"Name": "web", **fields}, node="n")


def test_default_values_of_unsupported_fields_change_nothing() -> None:
    given = with_upstream(DestinationPartition="default", DestinationPeer="", CentrallyConfigured=False)
    assert parse_service(given, node="n") == parse_service(with_upstream(), node="n")


def test_centrally_configured_upstream_needs_no_listener() -> None:
    given = with_upstream(DestinationName="*", LocalBindPort=0, CentrallyConfigured=True)
    assert parse_service(given, node="n").sidecar.row.proxy["upstreams"][0]["centrally_configured"]


def test_file_error_names_the_line_of_the_key(tmp_path) -> None:
    file = tmp_path / "web.hcl"
    file.write_text('service {\n name = "p"\n proxy {\n  upstreams {\n   destination_partition = "eu"\n  }\n }\n}\n')
    with pytest.raises(config.ConfigErrors) as caught:
        config.read_definitions(str(file))
    (problem,) = map(str, caught.value.problems)
    assert "web.hcl:5" in problem
    assert "destination_partition: not supported: admin partitions" in problem

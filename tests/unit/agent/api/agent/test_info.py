"""The endpoints that describe the agent and its host."""

from rostra.agent.config import Config, Secret
from rostra.server.state.discovery.coordinate import CoordinateRow, Coordinates, UpdateCoordinates
from rostra.server.state.membership.cluster import BindNode
from tests.support.waiting import eventually


async def test_self_has_what_clients_read(serve):
    api = await serve(node_name="o", node_id="id-o")
    api.servers.apply(BindNode("o", "key", "client", "127.0.0.35", node_id="id-o"))
    shown = (await api.get("/v1/agent/self")).json
    config = shown["Config"]
    assert config["Datacenter"] == "dc1"
    assert config["NodeName"] == "o"
    assert config["NodeID"] == "id-o"
    assert config["Version"] == "1.8.7"
    assert config["Server"] is False
    assert config["SessionTTLMin"] == 10_000_000_000
    assert shown["Member"]["Addr"] == "127.0.0.35"
    assert shown["Member"]["Tags"]["role"] == "node"
    assert shown["Stats"]["consul"]["leader_addr"] == "127.0.0.1:8300"
    assert {"DebugConfig", "Coord", "Meta"} <= set(shown)


async def test_self_has_the_nodes_coordinates(api):
    assert (await api.get("/v1/agent/self")).json["Coord"]["Error"] == 1.5
    api.servers.apply(UpdateCoordinates((CoordinateRow("s1", (1.0,) * 8, 0.5, 0.0, 0.001),)))
    await eventually(lambda: "s1" in api.agent.results.live(Coordinates()).rows)
    assert (await api.get("/v1/agent/self")).json["Coord"]["Error"] == 0.5


async def test_self_answers_without_servers(api):
    api.servers.disconnect()
    shown = (await api.get("/v1/agent/self")).json
    assert shown["Member"]["Name"] == "s1"
    assert shown["Stats"]["consul"]["leader_addr"] == ""


async def test_self_shows_no_secret(serve):
    hidden = Secret("hidden-away")
    api = await serve(config=Config(encrypt=hidden, token_default=hidden, token_agent=hidden))
    assert "hidden-" not in (await api.get("/v1/agent/self")).text


async def test_host_and_version_are_reported(api):
    host = (await api.get("/v1/agent/host")).json
    assert host["Memory"]["total"] > 0
    assert len(host["CPU"]) > 0
    assert host["Disk"]["path"] == "/"
    assert host["Errors"] is None
    assert (await api.get("/v1/agent/version")).json["HumanVersion"] == "1.8.7"

"""A client that is killed and restarted without servers runs every kind of proxy, and keeps what it had refused."""

import uuid
from contextlib import closing

import pytest

from rostra.mesh.support import RECEIVERS, SIDECARS, Proxy
from tests.support import every_proxy, gateway_sites
from tests.support.every_proxy import EveryProxy, name_of
from tests.support.mesh_entries import intentions
from tests.support.processes import EchoServer, ProcessCluster, eventually
from tests.support.traffic import ONE_THREAD, mesh_client, needs_envoy, serve, status, write

pytestmark = [pytest.mark.slow, pytest.mark.e2e]

STORES_MESH = "-hcl=offline_start { mesh = true }"


@needs_envoy
def test_every_proxy_starts_without_servers(processes, monkeypatch):
    secret = str(uuid.uuid4())
    tokens = f'tokens {{ initial_management = "{secret}", default = "{secret}" }}'
    acl = f'-hcl=acl {{ enabled = true, default_policy = "deny", {tokens} }}'
    cluster = ProcessCluster(processes, ["s1"], ["c1"], acl, STORES_MESH, ONE_THREAD)
    cluster.start()
    cluster.wait_until_healthy()
    client = cluster.agents["c1"]
    api = client.api
    callers = {name: mesh_client(client, name) for name in ("web", "intruder")}
    monkeypatch.setattr(every_proxy, "mesh_client", lambda agent, source: callers[source])
    token = api.put("/v1/acl/token", {"ServiceIdentities": [{"ServiceName": "revoked"}]}).json()
    as_revoked = f"?token={token['SecretID']}"
    api.done(f"/v1/agent/service/register{as_revoked}", {"Name": "revoked", "Connect": {"SidecarService": {}}})
    api.done("/v1/catalog/register", {"Node": "far", "Address": "192.0.2.1", "Service": {"Service": "db"}})
    query = {"Name": "nearest", "Service": {"Service": "db", "Failover": {"NearestN": 1}}}
    assert api.request("POST", "/v1/query", query).status == 200

    with EveryProxy(client) as proxies:
        write(client, {"Kind": "service-intentions", "Name": "*", "Sources": [{"Name": "*", "Action": "allow"}]})

        def all_work():
            for proxy in ~Proxy.MESH_GATEWAY:
                assert proxies.passes(proxy), proxy
            for proxy in SIDECARS:
                assert proxies.passes(proxy, outgoing=True), proxy
            for name in ("db.service", "nearest.query", "far.node"):
                assert client.dig(f"{name}.consul") == ["192.0.2.1"]
            return True

        def intruder_passes():
            return [proxies.passes(proxy, source="intruder") for proxy in RECEIVERS]

        eventually("all proxies work", all_work, 30, 0.2)
        assert all(intruder_passes())
        api.request("DELETE", f"/v1/acl/token/{token['AccessorID']}")
        write(client, *(intentions(name_of(proxy), intruder="deny") for proxy in RECEIVERS))
        eventually("the intruder is denied", lambda: not any(intruder_passes()), 20, 0.1)
        cluster.agents["s1"].process.kill_tree()
        eventually("the client is offline", lambda: api.get("/v1/agent/offline").json()["Offline"], 20)
        client.process.kill_tree()
        cluster.start("c1")
        eventually("all proxies work again", all_work, 30, 0.2)
        assert not any(intruder_passes())
        assert "was deleted" in str(status(client, "revoked"))
        assert api.get(f"/v1/agent/connect/ca/leaf/revoked{as_revoked}").status == 403
        assert client.dig(f"{name_of(Proxy.BUILTIN)}.service.consul") == [client.host]
        cluster.start("s1")
        eventually("the client is back", lambda: not api.get("/v1/agent/offline").json()["Offline"], 30)
        assert all_work()


@pytest.mark.long
def test_a_mesh_gateway_starts_without_servers(processes):
    cluster = ProcessCluster(processes, ["s1"], ["c1"], STORES_MESH)
    cluster.start()
    importer = processes.dev("other", "-datacenter=dc2")
    cluster.wait_until_healthy()
    client = cluster.agents["c1"]
    gateway_sites.peer(client, importer)
    with closing(EchoServer(client.host, "db")) as app:
        app.name = "db"
        serve(client, "db", app)
        gateway_sites.gateway(client)
        gateway_sites.export(client, "other", "db")
        upstream = {"DestinationName": "db", "DestinationPeer": "c1", "MeshGateway": {"Mode": "remote"}}
        (address,) = gateway_sites.web(importer, upstream)
        gateway_sites.connected(address, b"db").close()
        cluster.agents["s1"].process.kill_tree()
        client.process.stop()
        cluster.start("c1")
        gateway_sites.connected(address, b"db").close()

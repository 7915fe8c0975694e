"""Node identity with real servers in one process: bootstrap over TLS, enrolment, certificates of the cluster CA, names
and keys, and attackers that hold the secret.
"""

import asyncio
import base64
import contextlib
import copy
import gc
import os
import ssl
import threading
import time
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from rostra.agent.cluster.membership.join import JoinListener, discover
from rostra.runtime.clocks.wall_clock import WallClock
from rostra.runtime.observability import conditions
from rostra.runtime.storage.data_directory import UnusableData
from rostra.runtime.tls.identity import NodeIdentity
from rostra.runtime.tls.secret import parse_secrets
from rostra.server.backup.dump import DumpReader, sealed
from rostra.server.ca.own_certificate import OwnCertificate
from rostra.server.members import enrolment
from rostra.server.members.bootstrap_protocol import JOIN
from rostra.server.node.server_pool import dial
from rostra.server.rpc.arguments import Peer
from rostra.server.settings import ServerSettings
from rostra.server.state.discovery.catalog import Register
from rostra.server.state.key_value.kv import GetKey, SetKey
from rostra.server.state.membership.cluster import NodeReports, SetMemberStatus
from rostra.server.state.tables import Tables
from rostra.server.wiring.server import Server
from rostra.wire.errors import BadRequest, Conflict, Denied, NoLeader, NotFound, RostraError, TooLarge
from rostra.wire.rpc import hello
from tests.support.cluster.clients import Client, leader, line
from tests.support.servers import Cluster
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.cluster]


def enrolled(cluster: Cluster, name: str, directory: str = "") -> NodeIdentity:
    return NodeIdentity.open(cluster.directory / (directory or name), name, parse_secrets([cluster.secret]))


# -- certificates ----------------------------------------------------------------------------------------------------


async def test_servers_give_themselves_certificates_of_the_cluster_ca_and_report_it(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        await eventually(lambda: all(c.host.identity.is_enrolled for c in cluster.servers.values()))
        members = (await cluster.leading()).node.store.tables.members.rows
        anchors = {c.host.identity.anchor_hashes for c in cluster.servers.values()}
        assert len(anchors) == 1
        assert len(next(iter(anchors))) == 2  # the cluster CA and the enrolment CA
        await eventually(lambda: {members[n].anchors for n in cluster.names} == anchors)


async def test_client_certificate_is_refused_as_a_servers_until_the_node_is_admitted(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        async with Client(cluster, "s2") as client:
            await eventually(lambda: client.identity.is_enrolled)
        waiting = await cluster.add("s2", data_dir=str(tmp_path / "client-s2"), bootstrap_expect=0)
        empty = await cluster.start("s3", bootstrap_expect=0)
        request = f"127.0.0.1:{waiting.rpc_port}", JOIN, empty.host.bootstrap.join_request()
        with pytest.raises(NoLeader, match="'s2' responds at this address, but has the certificate of a client"):
            await empty.parts.candidates.call(*request)

        await eventually(cluster.waiting)
        version = waiting.host.identity.version
        await cluster.call("raft.add-peer", {"name": "s2"})
        await eventually(lambda: waiting.host.identity.version > version)
        assert (await empty.parts.candidates.call(*request))[1] == client.identity.key_hash


async def test_a_client_gets_a_certificate_keeps_it_and_needs_no_secret_any_more(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        members = (await cluster.leading()).node.store.tables.members.rows
        async with Client(cluster, "c1") as client:
            await eventually(lambda: client.identity.is_enrolled)
            await eventually(lambda: members["c1"].anchors == client.identity.anchor_hashes)
            version = client.identity.version
            pem = client.identity.cert_path.read_text()
        async with Client(cluster, "c1") as again:
            assert again.identity.is_enrolled
            assert again.identity.cert_path.read_text() == pem
            await eventually(lambda: again.session.connected)
            await again.certificate.renew()
            # nothing new was installed
            assert again.identity.version == 1
            assert version == 2
        async with Client(cluster, "c1", secrets=[]) as bare:
            await eventually(lambda: bare.session.connected)
            assert await bare.session.write(SetKey("k", b"v"))
            await eventually(lambda: members["c1"].anchors == bare.identity.anchor_hashes)
            assert len(bare.identity.anchor_hashes) == 1


async def test_servers_restart_without_the_secret(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        await eventually(lambda: all(c.host.identity.is_enrolled for c in cluster.servers.values()))
        await cluster.session(await cluster.leading()).write(SetKey("k", b"v"))
        for name in cluster.names:
            await cluster.stop(name)
        for name in cluster.names:
            port = cluster._ports[name]
            cluster.servers[name] = await started(
                settings(cluster, name, rpc_port=port, bootstrap_expect=3, secrets=())
            )
        await eventually(cluster.leader)
        session = cluster.session(cluster.followers()[0])
        barrier = await session.barrier("default")
        assert (await session.read(GetKey("k"), min_index=barrier.index)).rows[0][1][1] == b"v"


async def test_a_certificate_is_renewed_after_two_thirds_of_its_life(tmp_path: Path) -> None:
    async with Cluster(tmp_path, size=1) as cluster, Client(cluster, "c1") as client:
        await eventually(lambda: client.identity.is_enrolled)
        first = client.identity.cert_path.read_text()
        (await cluster.leading()).parts.certificates._certificates.clear()
        client.certificate._wall.now = lambda: client.identity.renew_at - 1
        await client.certificate.renew()
        assert client.identity.cert_path.read_text() == first
        client.certificate._wall.now = lambda: client.identity.renew_at + 1
        await client.certificate.renew()
        assert client.identity.cert_path.read_text() != first
        assert await client.session.write(SetKey("k", b"v"))


async def test_a_clock_that_jumps_past_the_renewal_has_the_certificate_renewed_within_seconds(tmp_path: Path) -> None:
    set_by_s = 0.0
    wall = WallClock(lambda: time.time() + set_by_s, look_s=0.01)
    async with Cluster(tmp_path, size=1) as cluster, Client(cluster, "c1", wall=wall) as client:
        await eventually(lambda: client.identity.is_enrolled)
        await eventually(lambda: client.identity.anchor_hashes == reported(cluster, "c1"))
        first = client.identity.cert_path.read_text()
        (await cluster.leading()).parts.certificates._certificates.clear()
        set_by_s = client.identity.renew_at - time.time() + 1
        await eventually(lambda: client.identity.cert_path.read_text() != first)


def reported(cluster: Cluster, name: str) -> tuple[str, ...]:
    return leader(cluster).node.store.tables.members.rows[name].anchors


async def test_certificate_issued_before_clock_change_is_not_reused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Cluster(tmp_path, size=1) as cluster:
        server = await cluster.leading()
        async with line(server, enrolled(cluster, "c1")) as caller:
            first = await caller.call("act", "node.certificate", {}, "")
            assert await caller.call("act", "node.certificate", {}, "") == first  # asking again costs nothing
            real = time.time
            for set_by_s in (400 * 86400.0, -400 * 86400.0):
                monkeypatch.setattr(server.node, "_wall", lambda set_by_s=set_by_s: real() + set_by_s)
                assert await caller.call("act", "node.certificate", {}, "") != first


async def test_a_certificate_is_for_the_proved_key_and_the_bound_name_only(tmp_path: Path) -> None:
    async with Cluster(tmp_path, size=1) as cluster:
        server = await cluster.leading()
        identity = enrolled(cluster, "c1")
        async with line(server, identity, role="server") as caller:
            asked = {"name": "s1", "role": "server", "public_key": b"x", "node_id": server.host.identity.node_id}
            answer = await caller.call("act", "node.certificate", asked, "")
            identity.install_certificate(answer["cert_pem"], answer["anchors_pem"])  # refuses any but its own
            assert "OU=client" in subject(answer["cert_pem"])
            assert answer == await caller.call("act", "node.certificate", {}, "")  # asking again costs nothing
        session = cluster.session(server)
        with pytest.raises(Denied, match="its server"):
            await session.call("node.certificate", {})


def subject(pem: str) -> str:
    from cryptography import x509

    return x509.load_pem_x509_certificate(pem.encode()).subject.rfc4514_string()


async def test_a_newcomer_with_the_secret_joins_a_cluster_whose_nodes_all_have_certificates(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        await eventually(lambda: all(c.host.identity.is_enrolled for c in cluster.servers.values()))
        async with Client(cluster, "c1") as first, Client(cluster, "c2") as second:
            await eventually(lambda: first.identity.is_enrolled and second.identity.is_enrolled)


# -- enrolment -------------------------------------------------------------------------------------------------------


async def test_a_wrong_secret_is_one_clear_line_on_each_side(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async with Cluster(tmp_path, size=1) as cluster:
        capsys.readouterr()
        wrong = base64.b64encode(os.urandom(32)).decode()
        async with Client(cluster, "c1", secrets=[wrong]) as client:
            await eventually(lambda: client.attempts > 5)
            assert not client.session.connected
        lines = capsys.readouterr().err.splitlines()
        assert len([x for x in lines if "no server can be reached" in x and "is `encrypt` the same" in x]) == 1
        assert len([x for x in lines if "rejected a connection" in x]) <= 1
        assert "c1" not in (await cluster.leading()).node.store.tables.members.rows


async def test_name_conflict_logs_one_line_and_retries_rarely(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rostra.agent.cluster.connection.server_link.REFUSED_RETRY_S", 0.2)
    async with Cluster(tmp_path) as cluster, Client(cluster, "c1") as owner:
        await eventually(lambda: owner.session.connected)

        async def is_quiet() -> bool:
            before = (await cluster.leading()).node.store.index
            await asyncio.sleep(1.0)
            return (await cluster.leading()).node.store.index == before

        await eventually(is_quiet, 30)
        index = (await cluster.leading()).node.store.index
        capsys.readouterr()
        async with Client(cluster, "c1", directory="other") as impostor:
            await eventually(lambda: impostor.attempts > 12)
            assert "belongs to another node key" in impostor.session.last_error
            assert "choose another node name" in impostor.session.last_error
            with pytest.raises(NoLeader):
                await asyncio.wait_for(impostor.session.read(GetKey("k")), 10)
        lines = [x for x in capsys.readouterr().err.splitlines() if "refuse this node" in x]
        assert len(lines) == 1
        assert "[ERROR]" in lines[0]
        assert (await cluster.leading()).node.store.index - index < 10  # refusals do not fill the log
        assert owner.session.connected


async def test_the_name_is_free_again_when_its_node_has_failed(tmp_path: Path) -> None:
    async with Cluster(tmp_path, size=1) as cluster:
        members = (await cluster.leading()).node.store.tables.members.rows
        async with Client(cluster, "c1") as owner:
            await eventually(lambda: owner.session.connected)
        async with Client(cluster, "c1", directory="other") as heir:
            await eventually(lambda: heir.session.connected, 20)
            assert members["c1"].key_hash == heir.identity.key_hash


async def test_node_ids_and_names_that_clash_are_refused_with_what_to_do(tmp_path: Path) -> None:
    async with Cluster(tmp_path, size=1) as cluster, Client(cluster, "c1") as owner:
        server = await cluster.leading()
        await eventually(lambda: owner.session.connected)
        taken = owner.identity.node_id
        async with Client(cluster, "c2", node_id=taken) as twin:
            await eventually(lambda: twin.session.last_error)
            assert f"node id {taken} of node c1" in twin.session.last_error
        async with Client(cluster, "c3", node_id=server.host.identity.node_id) as twin:
            await eventually(lambda: "of node s1" in twin.session.last_error)
        async with Client(cluster, "C1") as shouting:
            await eventually(lambda: "differs only by case" in shouting.session.last_error)
        async with Client(cluster, "c9", directory="c1") as copy:
            await eventually(lambda: "presents the key of node c1" in copy.session.last_error)
        assert set(server.node.store.tables.members.rows) == {"s1", "c1"}
        assert server.node.store.tables.nodes.get("s1") is not None


async def test_a_configured_node_id_is_the_clients_also_when_it_is_changed(tmp_path: Path) -> None:
    first = "11111111-2222-3333-4444-555555555555"
    second = "21111111-2222-3333-4444-555555555555"
    async with Cluster(tmp_path, size=1) as cluster:
        tables = (await cluster.leading()).node.store.tables
        members = tables.members.rows
        nodes = tables.nodes.rows
        for node_id in (first, second):
            async with Client(cluster, "c1", node_id=node_id) as client:
                await eventually(lambda: client.identity.is_enrolled, 20)
                assert members["c1"].node_id == node_id

                def is_listed(node_id: str = node_id) -> bool:
                    return nodes["c1"].id == node_id

                await eventually(is_listed)


async def test_node_id_conflict_in_catalog_is_refused_and_blocks_nobody(tmp_path: Path) -> None:
    other = "99999999-2222-3333-4444-555555555555"
    check = {"id": "serfHealth", "name": "x", "status": "passing"}
    async with Cluster(tmp_path, size=1) as cluster, Client(cluster, "c1") as prankster:
        checks = (await cluster.leading()).node.store.tables.checks.rows
        await prankster.session.write(Register(node="c2", address="10.0.0.1", node_id=other, checks=(check,)))
        async with Client(cluster, "c2") as victim, Client(cluster, "c3"):
            await eventually(lambda: f"with node id {other}" in victim.session.last_error)
            await eventually(lambda: ("c3", "serfHealth") in checks)


# -- founding, and what a server's data says -------------------------------------------------------------------------


def settings(cluster: Cluster, name: str, **changed: Any) -> ServerSettings:
    fields = {
        "node_name": name,
        "data_dir": str(cluster.directory / name),
        "bind": "127.0.0.1",
        "advertise": "127.0.0.1",
        "rpc_port": 0,
        "bootstrap_expect": 1,
        "secrets": (cluster.secret,),
        "version": "test",
    }
    return ServerSettings(**{**fields, **changed})


async def started(wanted: ServerSettings) -> Server:
    server = Server(wanted)
    await server.start()
    return server


async def test_server_without_bootstrap_file_refuses_its_data(tmp_path: Path) -> None:
    async with Cluster(tmp_path, size=1) as cluster:
        await cluster.stop("s1")
        founding = tmp_path / "s1" / "server" / "bootstrap.json"
        kept = founding.read_bytes()
        founding.unlink()
        with pytest.raises(UnusableData, match=r"bootstrap\.json: missing, .*server s1"):
            await started(settings(cluster, "s1"))
        founding.write_text("{")
        with pytest.raises(UnusableData, match="damaged"):
            await started(settings(cluster, "s1"))
        founding.write_bytes(kept)
        server = await started(settings(cluster, "s1", rpc_port=cluster._ports["s1"]))
        cluster.servers["s1"] = server
        await eventually(cluster.leader)


async def test_server_cannot_change_its_identity(tmp_path: Path) -> None:
    async with Cluster(tmp_path, size=1) as cluster:
        node_id = (await cluster.leading()).host.identity.node_id
        await cluster.stop("s1")
        with pytest.raises(Conflict, match=f"this server is {node_id} in its cluster"):
            await started(settings(cluster, "s1", node_id="11111111-2222-3333-4444-555555555555"))
        with pytest.raises(Conflict, match="start it with -node=s1"):
            await started(settings(cluster, "s1", node_name="s2"))
        server = await started(settings(cluster, "s1", node_id=node_id.upper()))
        assert server.host.identity.node_id == node_id
        await server.stop()


async def test_a_server_has_the_configured_node_id(tmp_path: Path) -> None:
    async with Cluster(tmp_path, size=1) as cluster:
        wanted = "11111111-2222-3333-4444-555555555555"
        server = await started(settings(cluster, "x1", node_id=wanted))
        try:
            assert server.host.identity.node_id == wanted
            await eventually(lambda: server.node.is_leader and "x1" in server.node.store.tables.members.rows)
            assert server.node.store.tables.members.rows["x1"].node_id == wanted
        finally:
            await server.stop()


async def test_bootstrap_requests_after_bootstrap_change_nothing(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        server = await cluster.leading()
        committed = server.host.bootstrap.committed
        assert committed is not None
        other = enrolled(cluster, "late")
        greeting = {
            "node_id": other.node_id,
            "name": "late",
            "address": "127.0.0.1",
            "rpc_port": 1,
            "key_hash": other.key_hash,
            "datacenter": "dc1",
            "instance": "i",
            "expect": 3,
        }
        file = (tmp_path / server.settings.node_name / "server" / "bootstrap.json").read_bytes()
        async with line(server, other, "bootstrap") as caller:
            said = await caller.call("bootstrap.hello", greeting)
            assert said["cluster_id"] == committed.cluster_id
            said = await caller.call("bootstrap.refuse", {"cluster_id": "another"})
            assert said["ok"] is True
            said = await caller.call("bootstrap.commit", {"cluster_id": "another"})
            assert said["reason"] == "in another cluster"
            junk: list[Any] = [{}, None, [1], {"cluster_id": 7}, {"proposal": {}}]
            for kind in ("bootstrap.refuse", "bootstrap.commit", "bootstrap.prepare", "bootstrap.hello", "elect me"):
                for args in junk:
                    with pytest.raises(BadRequest):
                        await caller.call(kind, args)
        assert file == (tmp_path / server.settings.node_name / "server" / "bootstrap.json").read_bytes()


# -- an enrolled attacker --------------------------------------------------------------------------------------------


async def test_hello_must_match_certificate(tmp_path: Path) -> None:
    async with Cluster(tmp_path, size=1) as cluster:
        server = await cluster.leading()
        identity = enrolled(cluster, "c1")
        for about, message in (
            ({"name": "s1"}, "certificate belongs to 'c1'"),
            ({"node_id": server.host.identity.node_id}, "certificate belongs to 'c1'"),
            ({"name": 7}, "name is not a text"),
            ({"name": "x" * 65}, "name is not a text"),
            ({"serf_port": "x"}, "serf_port is not a port"),
            ({"serf_port": 1 << 40}, "serf_port is not a port"),
            ({"address": "a b"}, "neither an IP address"),
            ({"address": ["127.0.0.1"]}, "address is not a text"),
            ({"datacenter": "dc2"}, "-datacenter has to be the same"),
            ({"version": "\n" * 5}, "version is not a text"),
            ({"cluster": "another"}, "belongs to cluster another"),
            ({"protocol": None}, "unknown protocol"),
        ):
            protocol = about.pop("protocol", "rpc")
            with pytest.raises((BadRequest, Denied), match=message):
                async with line(server, identity, protocol, **about):  # type: ignore[arg-type]
                    pass
        assert set(server.node.store.tables.members.rows) == {"s1"}


async def test_admission_check_reports_result_and_writes_nothing(tmp_path: Path) -> None:
    async def knock(server: Server, identity: NodeIdentity) -> dict[str, Any]:
        said = hello("knock", name=identity.node_name, node_id=identity.node_id)
        connection, answer, _ = await dial("127.0.0.1", server.rpc_port, identity.client_context(), said, key_hash=None)
        connection.abort("test over")
        return answer

    async with Cluster(tmp_path, size=1) as cluster:
        server = await cluster.leading()
        answer = await knock(server, enrolled(cluster, "c1"))
        assert answer["name"] == "s1"
        assert answer["refusal"] == ""
        assert abs(answer["at_ms"] / 1000 - time.time()) < 60
        assert "belongs to another node key" in (await knock(server, enrolled(cluster, "s1", "thief")))["refusal"]
        assert set(server.node.store.tables.members.rows) == {"s1"}
        assert not server.endpoint.agents.sessions


@pytest.mark.parametrize("protocol", ["raft", "peer"])
async def test_client_cannot_act_as_server(tmp_path: Path, protocol: str) -> None:
    async with Cluster(tmp_path) as cluster:
        server = await cluster.leading()
        term = server.node.raft.metrics().get("term")  # type: ignore[union-attr]
        identity = NodeIdentity.open(
            tmp_path / "c1", "c1", parse_secrets([cluster.secret]), node_id=server.host.identity.node_id
        )
        with pytest.raises(Denied, match="is not a server of this cluster"):
            async with line(server, identity, protocol, role="server"):
                pass
        assert cluster.leader() is server
        assert server.node.raft.metrics().get("term") == term  # type: ignore[union-attr]


async def test_agent_of_a_removed_server_is_not_enrolled_as_a_client(tmp_path: Path) -> None:
    async with Cluster(tmp_path, size=1) as cluster:
        server = await cluster.leading()
        with pytest.raises(Conflict, match="cannot join as a client"):
            async with line(server, enrolled(cluster, "s2"), has_server_process=True):
                pass
        assert server.node.store.tables.members.get("s2") is None


async def test_agent_claiming_server_role_cannot_report_liveness(tmp_path: Path) -> None:
    async with Cluster(tmp_path, size=1) as cluster:
        server = await cluster.leading()
        async with line(server, enrolled(cluster, "c1"), role="server") as caller:
            with pytest.raises(Denied, match="only servers may report"):
                await caller.call("act", "heard", {"names": ("dead",)}, "")
            with pytest.raises(Denied, match="only this host's agent"):
                await caller.call("act", "join.found", {"addresses": ("127.0.0.1:1",)}, "")
        session = cluster.session(server)
        with pytest.raises(Denied, match="only servers may report"):
            await session.call("heard", {"names": ["dead"]})


def nested(depth: int) -> Any:
    value: Any = 1
    for _ in range(depth):
        value = {"a": value}
    return value


async def test_malformed_requests_get_errors_and_server_survives(tmp_path: Path) -> None:
    async with Cluster(tmp_path, size=1) as cluster:
        server = await cluster.leading()
        write = ("c", 1, 1)
        node = {"node": "n", "address": "127.0.0.1"}
        junk: list[Any] = [{}, None, 7, {"id": []}, {"names": 1}]
        no_maps: list[Any] = [None, 7, "text", []]
        requests: list[tuple[Any, ...]] = [
            *(("act", kind, args, "") for kind in server.endpoint.dispatcher._handlers for args in junk),
            ("act", "node.report", {"anchors": ("x",)}, ""),
            ("act", "node.report", {"anchors": ("a" * 64,) * 99}, ""),
            ("act", ["x"], {}, ""),
            ("write", write, "cluster.forget-node", {"name": "s1"}, ""),
            ("write", write, "cluster.bootstrap", {}, ""),
            ("write", write, "session.expire", {"id": "x", "seen_index": 1}, ""),
            ("write", write, ["kv.set"], {}, ""),
            *(("write", write, kind, args, "") for kind in ("kv.set", "event.fire") for args in no_maps),
            ("write", write, "kv.set", {"key": "k" * 20_000, "value": b""}, ""),
            ("write", write, "kv.set", {"key": "k", "value": b"", "flags": float("nan")}, ""),
            ("write", write, "catalog.register", {**node, "service": {"name": "x", "proxy": nested(480)}}, ""),
            ("write", write, "catalog.register", {**node, "service": {"name": "x", "proxy": {"a": [b"bytes"]}}}, ""),
            ("write", write, "catalog.register", {**node, "service": {"name": "x", "proxy": {"a": float("inf")}}}, ""),
            ("write", write, "catalog.register", {**node, "service": {"name": "x", "tags": ["t"] * 17_000}}, ""),
            ("write", ("c", -1, -1), "kv.delete", {"key": "k"}, ""),
            ("write", ("c" * 99, 1, 1), "kv.delete", {"key": "k"}, ""),
            ("write", ("c", 1 << 63, 1), "kv.delete", {"key": "k"}, ""),
            ("write", (7, 1, 1), "kv.delete", {"key": "k"}, ""),
            ("write", 7, "kv.delete", {"key": "k"}, ""),
            ("write",),
            ("read", "kv.get", {"key": "k"}, float("inf"), ""),
            ("read", "kv.get", {"key": "k"}, -1, ""),
            ("read", "kv.get", {"key": "k" * 20_000}, 0, ""),
            ("read", "kv.get", {"key": []}, 0, ""),
            ("read", "no such query", {}, 0, ""),
            ("watch", "kv.get", None, ""),
            ("barrier", "best", 0),
            ("barrier", [], 0),
            ("barrier", "default", "x"),
            ("fetch", "best", 0, []),
            ("fetch", "default", -1, []),
            ("fetch", "default", 0, None),
            ("propose", write, "cluster.forget-node", {"name": "s1"}, "", ""),
            ("index", "default"),
            ("bootstrap.hello", {}),
            ("x" * 1000,),
        ]
        harmless = {"ping", "status.leader", "status.peers", "servers", "server.metrics", "node.certificate"}
        harmless |= {"cluster-ca.status", "cluster-ca.rotate", "ca.status", "ca.request"}
        harmless |= {"glance.disks", "glance.services"}  # they need no arguments
        harmless |= {"recovery-key.status", "migration.status", "server.conditions", "refused-traffic.list"}
        harmless |= {"status.defaults", "link.site-state", "override.offered", "primary.position"}
        harmless |= {"replication.status", "replication.behind", "peering.streams", "status.time"}
        harmless |= {"member.leave", "member.restart", "member.usage"}  # they concern only the calling node
        harmless |= {"raft.configuration", "raft.waiting", "raft.transfer-leader", "autopilot.health", "feature.list"}
        async with line(server, enrolled(cluster, "c1")) as caller:
            for request in requests:
                if request[0] == "act" and str(request[1]) in harmless and isinstance(request[2], dict):
                    continue
                with pytest.raises(RostraError) as caught:
                    async with asyncio.timeout(30):
                        await caller.call(*request)
                assert isinstance(caught.value, (BadRequest, Denied, TooLarge)), (request, caught.value)
                assert "unforeseen" not in caught.value.message, (request, caught.value)
                assert caller.open, request
            ok = {**node, "service": {"name": "x", "proxy": nested(20)}}
            assert await caller.call("write", write, "catalog.register", ok, "") is True
            many = [
                caller.call("write", (f"client-{i}", 1, 1), "kv.set", {"key": "k", "value": b""}, "") for i in range(9)
            ]
            done = await asyncio.gather(*many, return_exceptions=True)
            assert len([d for d in done if isinstance(d, Denied)]) == 2
        assert conditions.defects() == 0
        assert not server.lifetime.tasks.stopped


async def test_connections_per_node_are_limited_and_newest_stay(tmp_path: Path) -> None:
    async with Cluster(tmp_path, size=1) as cluster:
        server = await cluster.leading()
        identity = enrolled(cluster, "c1")
        async with contextlib.AsyncExitStack() as stack:
            callers = [await stack.enter_async_context(line(server, identity)) for _ in range(12)]
            await eventually(lambda: sum(c.open for c in callers) == 8)
            assert [c.open for c in callers[-8:]] == [True] * 8
            await callers[-1].call("ping")
        await eventually(lambda: not server.endpoint._of_node)
        assert not server.endpoint.agents.sessions


async def test_silent_connection_is_not_alive_and_is_dropped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rostra.server.rpc.agent_sessions.FRESH_S", 0.3)
    monkeypatch.setattr("rostra.server.rpc.endpoint.SILENT_S", 1.0)
    async with Cluster(tmp_path, size=1) as cluster:
        server = await cluster.leading()
        identity = enrolled(cluster, "c1")
        async with line(server, identity) as caller:
            await caller.call("ping")  # its hello is as old as the disk took to enrol it
            assert "c1" in dict(server.endpoint.agents.heard())
            await eventually(lambda: "c1" not in dict(server.endpoint.agents.heard()))
            assert server.endpoint.agents.holds("c1", identity.key_hash)
            await eventually(lambda: not caller.open)
            assert not server.endpoint.agents.holds("c1", identity.key_hash)


async def test_an_agent_may_register_services_on_other_nodes(tmp_path: Path) -> None:
    async with Cluster(tmp_path, size=1) as cluster, Client(cluster, "c1") as client:
        service = {"id": "db", "name": "db", "port": 5432}
        assert await client.session.write(Register(node="outside", address="10.0.0.9", service=service))


# -- port 8301 -------------------------------------------------------------------------------------------------------


async def test_join_port_reveals_nothing_to_unauthenticated_peer(tmp_path: Path) -> None:
    async with Cluster(tmp_path, size=1) as cluster:
        listener = JoinListener(enrolled(cluster, "a"), lambda: None, list)  # type: ignore[arg-type, return-value]
        port = await listener.start("127.0.0.1", 0)
        try:
            impostor = NodeIdentity.open(
                tmp_path / "impostor", "x", parse_secrets([base64.b64encode(os.urandom(32)).decode()])
            )
            reasons: list[str] = []
            found = await discover([f"127.0.0.1:{port}"], impostor, on_failure=lambda _, why: reasons.append(why))
            assert not found
            assert "is `encrypt` the same" in reasons[0]
            plain = ssl.create_default_context()
            plain.check_hostname = False
            plain.verify_mode = ssl.CERT_NONE
            reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=plain)
            with contextlib.suppress(OSError):
                assert await asyncio.wait_for(reader.read(), 60) == b""
            writer.close()
        finally:
            await listener.stop()


async def test_a_server_that_has_stopped_writes_no_certificate_any_more(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        server = cluster.servers["s1"]
        await eventually(lambda: server.host.identity.renew_at > time.time())
        begun = threading.Event()
        may_end = threading.Event()
        written = []

        def install(*_: Any, **__: Any) -> None:
            begun.set()
            may_end.wait(10)
            written.append(True)

        identity = copy.copy(server.host.identity)  # or the server's own keeper would find it due as well
        monkeypatch.setattr(identity, "install_certificate", install)
        identity.renew_at = 0.0
        own = OwnCertificate(identity, server.node, server.parts.certificates, "s1", "test")
        certifying = asyncio.create_task(own.keep())
        await eventually(begun.is_set)
        certifying.cancel()
        asyncio.get_running_loop().call_later(0.05, may_end.set)
        await asyncio.wait([certifying])
        assert certifying.cancelled()
        assert written == [True]


async def test_report_of_trusted_cas_does_not_restore_a_previous_version(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        server = cluster.servers["s1"]
        await eventually(lambda: server.node.tables.members.rows["s1"].anchors)
        sync_rows = server.parts.roster.sync_rows
        monkeypatch.setattr(server.parts.roster, "sync_rows", AsyncMock())  # its next round would hide the bug
        await server.node.own_write(NodeReports((("s1", "0.1.0", ()),)))
        report = server.parts.certificates.report

        async def report_after_the_leader_records_the_version(*arguments):
            await sync_rows()
            return await report(*arguments)

        monkeypatch.setattr(server.parts.certificates, "report", report_after_the_leader_records_the_version)
        await server.parts.own_certificate._certify()

        member = server.node.tables.members.rows["s1"]
        assert member.anchors
        assert member.version == "test"


async def test_repeated_refusals_leak_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        server = cluster.servers["s1"]
        await eventually(lambda: server.node.store.tables.members.get("s1"))
        for refused_s in (0.0, 0.0, 60.0, 60.0):
            monkeypatch.setattr(enrolment, "REFUSED_S", refused_s)
            with pytest.raises(Conflict, match="belongs to another node key"):
                await server.endpoint._enrol(
                    Peer(key_hash="0" * 64, address="127.0.0.1", name="s1", node_id="an impostor")
                )
        gc.collect()
        assert not [o for o in gc.get_objects() if type(o) is Peer and o.node_id == "an impostor"]


async def test_refused_writes_and_snapshots_leave_no_reference_cycles(
    tmp_path: Path,
) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        node = cluster.servers["s1"].node

        async def left() -> int:
            with contextlib.suppress(NotFound):
                await node.own_write(SetMemberStatus("nobody", "left"))
            sealed(await node.dump(), ())
            DumpReader(node.level.in_force)
            return sum(type(o) in (SetMemberStatus, Tables) for o in gc.get_objects())

        gc.disable()
        try:
            first, *_, last = [await left() for _ in range(4)]
        finally:
            gc.enable()
        assert last <= first

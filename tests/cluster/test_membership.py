"""Operators and autopilot admit, promote, remove, replace and move servers."""

import asyncio
import re
import shutil
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from rostra.runtime.storage.data_directory import UnusableData
from rostra.server.members import rediscovery, roster
from rostra.server.members.bootstrap_file import FILE_NAME, Membership, ServerInfo
from rostra.server.members.bootstrap_protocol import JOIN, MEMBER, WAITING
from rostra.server.members.introduction import introduce
from rostra.server.members.rediscovery import Rediscovery
from rostra.server.raft.configuration import LEARNER, Member, Members
from rostra.server.raft.log import RaftLog
from rostra.server.raft.snapshotting import Limits
from rostra.server.rpc.arguments import Peer
from rostra.server.state.key_value.kv import SetKey
from rostra.server.state.membership.cluster import CLUSTER_CA_KEY, BindNode
from rostra.server.state.membership.operator import SetAutopilot
from rostra.server.wiring.candidates import FOUND_MAX
from rostra.server.wiring.server import Server
from rostra.wire.caller import Caller
from rostra.wire.errors import BadRequest, Conflict, Denied, NoLeader, NotFound, RostraError
from rostra.wire.feature_level import LEVEL
from tests.support.servers import Cluster
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

#: Autopilot that need not be waited for.
PROMPT = {"server_stabilization_time_ms": 300, "last_contact_threshold_ms": 2000}
#: A peer of this version that asks to be admitted.
PEER = Peer(key_hash="", address="", level=LEVEL)


def leader(cluster: Cluster) -> Server:
    """Return the leader, or any server during an election, for callers that retry."""
    found = cluster.leader()
    return found if found is not None else next(iter(cluster.servers.values()))


async def prompt(cluster: Cluster, **changed: Any) -> None:
    await eventually(lambda: leader(cluster).node.own_write(SetAutopilot(**(PROMPT | changed))))


async def votes(cluster: Cluster, *names: str) -> None:
    await eventually(lambda: {n for n, s in cluster.suffrages().items() if s == "voter"} == set(names), 20)


async def write(cluster: Cluster, key: str) -> None:
    """A write that an election may put off."""
    await eventually(lambda: leader(cluster).node.own_write(SetKey(key, b"x")))


async def no_longer_leads(server: Server) -> None:
    await eventually(lambda: not server.node.is_leader)


async def looked_at(cluster: Cluster) -> None:
    """Autopilot has looked at the servers several times: what it was going to do, it has done."""

    def rounds() -> int:
        return sum(server.parts.autopilot.rounds for server in cluster.servers.values())  # whoever leads meanwhile

    before = rounds()
    await eventually(lambda: rounds() > before + 3 * len(cluster.servers))


def members(server: Server) -> dict[str, Any]:
    assert server.node.raft is not None
    return {m.name: m for m in server.node.raft.members}


# -- admission -------------------------------------------------------------------------------------------------------


async def test_waiting_server_does_not_report_tokens_as_unknown(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        waiting = await cluster.add("s2", acl_enabled=True, bootstrap_expect=0)
        await eventually(cluster.waiting)
        with pytest.raises(NoLeader, match="cannot resolve tokens yet"):
            await cluster.session(waiting).call("raft.configuration", {}, caller=Caller("of the cluster"), once=True)


async def test_fourth_server_gets_no_data_until_admitted(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        await prompt(cluster)
        await write(cluster, "k")
        fourth = await cluster.add("s4")
        await eventually(lambda: [w["name"] for w in cluster.waiting()] == ["s4"])
        (waiting,) = cluster.waiting()
        assert waiting["suffrage"] == "learner"
        assert waiting["problem"] == ""
        assert waiting["key_hash"] == fourth.host.identity.key_hash
        assert fourth.node.raft is None
        assert not fourth.node.store.tables.secrets.rows
        assert not (tmp_path / "s4" / "server" / "raft").exists()
        assert set(cluster.suffrages()) == {"s1", "s2", "s3"}

        added = await cluster.call("raft.add-peer", {"name": "s4"})
        assert added["name"] == "s4"
        assert added["id"] == fourth.host.identity.node_id
        assert added["suffrage"] == "learner"
        await votes(cluster, "s1", "s2", "s3", "s4")
        await eventually(lambda: "k" in fourth.node.store.tables.kv.rows)
        await eventually(lambda: cluster.waiting() == [])
        await eventually(
            lambda: (
                (row := fourth.node.store.tables.members.rows["s4"])
                and (row.role, row.voter, row.status, row.rpc_port) == ("server", True, "alive", fourth.rpc_port)
            )
        )
        await eventually(lambda: fourth.host.identity.is_enrolled)
        await eventually(lambda: ("s4", "consul") in leader(cluster).node.store.tables.services.rows)


async def test_three_of_four_servers_bootstrap_and_one_waits(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path)
    try:
        four = ("s1", "s2", "s3", "s4")
        for name in four:
            await cluster.start(name)
        for server in cluster.servers.values():
            server.learn([f"127.0.0.1:{c.rpc_port}" for c in cluster.servers.values()])
        await eventually(cluster.leader)
        await eventually(cluster.waiting)
        founders = cluster.suffrages()
        assert len(founders) == 3
        assert set(founders.values()) == {"voter"}
        assert [w["name"] for w in cluster.waiting()] == [n for n in four if n not in founders]
        assert len({c.node.cluster_id for c in cluster.servers.values()} - {""}) == 1
        await prompt(cluster)
        (fourth,) = (n for n in four if n not in founders)
        await cluster.call("raft.add-peer", {"name": fourth})
        await votes(cluster, *four)
    finally:
        await cluster.__aexit__()


async def test_server_is_admitted_by_id_through_a_follower(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        fourth = await cluster.add("s4")
        await eventually(cluster.waiting)
        follower = cluster.followers()[0]
        assert follower.settings.node_name != "s4"
        rows = await cluster.call("raft.waiting", {}, at=follower.settings.node_name)
        assert [r["name"] for r in rows] == ["s4"]
        await cluster.call("raft.add-peer", {"id": fourth.host.identity.node_id}, at=follower.settings.node_name)
        await eventually(lambda: cluster.suffrages().get("s4") == "learner")
        await eventually(lambda: fourth.node.raft is not None)

        async def is_described() -> bool:  # another server may lead by now
            described = await cluster.call("raft.configuration", {})
            suffrages = {(m["name"], m["suffrage"], m["leader"]) for m in described["members"]}
            led_by = (await cluster.leading()).settings.node_name
            names = ("s1", "s2", "s3", "s4")
            expected = {(n, "learner" if n == "s4" else "voter", n == led_by) for n in names}
            return described["settled"] and suffrages == expected

        await eventually(is_described)


async def test_with_auto_admit_a_server_needs_no_operator(tmp_path: Path) -> None:
    async with Cluster(tmp_path, size=1) as cluster:
        await prompt(cluster, auto_admit_servers=True)
        await cluster.add("s2")
        await votes(cluster, "s1", "s2")


async def test_a_replica_gets_everything_and_never_votes(tmp_path: Path) -> None:
    async with Cluster(tmp_path, size=1) as cluster:
        await prompt(cluster)
        replica = await cluster.grow("r1", non_voting_server=True)
        await eventually(lambda: cluster.suffrages() == {"s1": "voter", "r1": "replica"})
        await write(cluster, "k")
        await eventually(lambda: "k" in replica.node.store.tables.kv.rows)
        await looked_at(cluster)
        assert cluster.suffrages() == {"s1": "voter", "r1": "replica"}
        with pytest.raises(Conflict, match="does not vote"):
            await cluster.call("raft.transfer-leader", {"name": "r1"})
        await cluster.stop("s1")
        assert replica.node.raft is not None
        raft = replica.node.raft
        term = replica.node.raft.term
        await eventually(lambda: raft.last_heard_age_s() > 3 * replica.settings.election_max_s)
        assert not replica.node.is_leader
        assert raft.term == term


async def test_add_peer_refuses_unknown_and_existing_servers(tmp_path: Path) -> None:
    async with Cluster(tmp_path, size=1) as cluster:
        with pytest.raises(NotFound, match="no server 's9' is waiting"):
            await cluster.call("raft.add-peer", {"name": "s9"})
        with pytest.raises(Conflict, match="already"):
            await cluster.call("raft.add-peer", {"name": "s1"})
        with pytest.raises(BadRequest, match="specify the server"):
            await cluster.call("raft.add-peer", {})


async def test_add_peer_requires_a_servers_host(tmp_path: Path) -> None:
    """A node that may only enrol as a client must not be able to become a server, which would give it all secrets."""
    async with Cluster(tmp_path, size=1) as cluster:
        await cluster.add("s2")
        await eventually(cluster.waiting)
        client = cluster.session(await cluster.leading(), name="c1")
        with pytest.raises(Denied, match="a server's host"):
            await client.call("raft.add-peer", {"name": "s2"})
        with pytest.raises(Denied, match="a server's host"):
            await client.write(SetAutopilot(auto_admit_servers=True))
        assert await client.write(SetAutopilot(min_quorum=1)) is True
        with pytest.raises(Denied, match="only servers"):
            await client.call("raft.moved", {"host": "127.0.0.1", "port": 1})
        assert cluster.suffrages() == {"s1": "voter"}


async def test_join_request_with_wrong_name_or_key_is_refused(tmp_path: Path) -> None:
    async with Cluster(tmp_path, size=1) as cluster:
        other = await cluster.add("s2")
        await eventually(cluster.waiting)
        address = f"127.0.0.1:{(await cluster.leading()).rpc_port}"
        said = other.host.bootstrap.join_request()
        for lie in (
            {"name": "s9"},
            {"node_id": "x"},
            {"key_hash": "0" * 64},
            {"datacenter": "dc9"},
            {"suffrage": "voter"},
            {"address": "no such/host"},
            {"rpc_port": 0},
            {"version": "x" * 65},
        ):
            with pytest.raises(BadRequest):
                await other.parts.candidates.call(address, JOIN, {**said, **lie})
        assert [w["name"] for w in cluster.waiting()] == ["s2"]


async def test_waiting_list_is_limited_and_drops_silent_servers(tmp_path: Path) -> None:
    async with Cluster(tmp_path, size=1) as cluster:
        books = (await cluster.leading()).parts.roster
        said = {
            "address": "127.0.0.1",
            "rpc_port": 1,
            "datacenter": "dc1",
            "suffrage": "learner",
            "version": "x",
        }
        now = 1000.0
        books._now = lambda: now
        for i in range(roster.WAITING_MAX + 5):
            key = f"{i:064x}"
            peer = Peer(key_hash=key, address="", name=f"n{i}", node_id=f"id-{i}")
            reply = books.answer_join({**said, "name": f"n{i}", "node_id": f"id-{i}", "key_hash": key}, peer)
            assert "membership" not in reply
            assert ("already waiting" in reply["reason"]) == (i >= roster.WAITING_MAX)
        assert len(books.waiting()) == roster.WAITING_MAX
        now += roster.WAITING_S + 1
        assert books.waiting() == []


async def test_member_gets_uncommitted_configuration(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        server = await cluster.leading()
        away = cluster.followers()[0]
        raft = server.node.raft
        introduced = list[Members]()
        assert raft is not None
        assert away.node.raft is not None
        newcomer = Member("id-s4", "127.0.0.1", 1, "4" * 64, "s4", LEARNER)
        change = raft.change_members((*raft.members, newcomer))
        about = away.host.bootstrap.join_request()
        me = Peer(key_hash=about["key_hash"], address="", name=about["name"], node_id=about["node_id"])
        reply = server.parts.roster.answer_join(about, me)  # in the turn of the change: nobody has it yet
        assert not raft.members_committed
        assert reply["state"] != MEMBER

        async def ask(_address: str, _kind: str, _args: dict[str, Any]) -> tuple[dict[str, Any], str]:
            return reply, server.host.identity.key_hash

        finder = Rediscovery(
            away.node,
            away.node.raft,
            away.parts.peers,
            host="127.0.0.1",
            port=1,
            candidates=list,
            join_request=dict,
            ask=ask,
            moved=away.parts.roster.moved,
            introduce=introduced.append,
            accept_introduction=away.parts.roster.accept_introduction,
        )
        await finder._ask_one(f"127.0.0.1:{server.rpc_port}")
        assert sorted(m.name for m in introduced[0]) == ["s1", "s2", "s3", "s4"]
        await change


async def test_wiped_waiting_server_is_listed_once_with_new_key(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        roster = (await cluster.leading()).parts.roster
        for key in ("a" * 64, "b" * 64):
            said = ServerInfo(f"id-{key[0]}", "s4", "127.0.0.4", 8300, key)
            roster._record_request(said, {"suffrage": LEARNER}, PEER)
        roster._record_request(ServerInfo("id-c", "s4", "127.0.0.5", 8300, "c" * 64), {"suffrage": LEARNER}, PEER)
        assert [w["id"] for w in cluster.waiting()] == ["id-b", "id-c"]
        assert all(w["heard_s"] >= 0 for w in cluster.waiting())


async def test_a_join_address_of_another_cluster_is_named_with_its_id(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async with Cluster(tmp_path / "a", 1) as one, Cluster(tmp_path / "b", 1) as other:
        other.secret = one.secret
        await other.stop("s1")
        shutil.rmtree(tmp_path / "b" / "s1")
        foreign_server = await other.start("s1")
        await eventually(other.leader)
        address = f"127.0.0.1:{leader(one).rpc_port}"
        await other.stop("s1")
        await other.start("s1", candidates=(address,))
        told = ""

        def is_told() -> bool:
            nonlocal told
            told += capsys.readouterr().err
            return "that address belongs to another cluster" in told

        await eventually(is_told)
        line = next(x for x in told.splitlines() if "that address belongs to another cluster" in x)
        assert address in line
        assert leader(one).node.cluster_id in line
        assert foreign_server.node.cluster_id in line


async def test_server_explains_why_it_cannot_bootstrap_or_join(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    cluster = Cluster(tmp_path, 1)
    told = ""

    def is_told() -> bool:
        nonlocal told
        told += capsys.readouterr().err
        return "no cluster yet: give -bootstrap-expect=N or -retry-join" in told

    try:
        await cluster.start("s1", bootstrap_expect=0)
        await eventually(is_told)
    finally:
        await cluster.__aexit__()


async def test_outdated_introduction_does_not_replace_address_hint(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        server, other = cluster.followers()
        raft = server.node.raft
        assert raft is not None
        listed = next(m for m in raft.members if m.id == other.host.identity.node_id)
        server.parts.peers.hint(listed.id, "127.0.0.9", 1)
        server.parts.servers.introduce(raft.members)
        assert server.parts.peers.where(listed) == ("127.0.0.9", 1)
        server.parts.servers.introduce(())


async def test_server_wants_addresses_while_a_member_is_missing_and_keeps_newest(
    tmp_path: Path,
) -> None:
    async with Cluster(tmp_path) as cluster:
        server, other = cluster.followers()
        await eventually(lambda: server.learn([]) is False)
        await cluster.stop(other.settings.node_name)
        found = [f"127.0.0.1:{n}" for n in range(1, 3 * FOUND_MAX)]
        await eventually(lambda: server.learn(found) is True)
        assert server.parts.candidates.addresses() == found[:FOUND_MAX]
        assert server.learn(["127.0.0.1:9"]) is True
        assert server.parts.candidates.addresses()[0] == "127.0.0.1:9"


async def test_h21_returning_server_accepts_the_only_remaining_server(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        await prompt(cluster, cleanup_dead_servers=False)  # who is away stays in the list, however long this takes
        away, gone = (server.settings.node_name for server in cluster.followers())
        first = (await cluster.leading()).settings.node_name
        await cluster.stop(away)
        await cluster.grow("s4")
        await votes(cluster, "s1", "s2", "s3", "s4")
        await cluster.call("raft.remove-peer", {"id": cluster.servers[gone].host.identity.node_id}, at=first)
        await votes(cluster, first, away, "s4")
        await cluster.stop(gone)
        await cluster.stop(first)
        await cluster.start(away)  # its list has nobody that is there but itself
        await write(cluster, "k")
        await eventually(lambda: "k" in cluster.servers[away].node.store.tables.kv.rows)


async def test_h21_returning_server_follows_fully_replaced_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Those that miss it look for it, too, and introduce themselves: here it has to ask by itself.
    monkeypatch.setattr(rediscovery, "SEARCH_EVERY_S", 3600.0)
    async with Cluster(tmp_path) as cluster:
        await prompt(cluster, cleanup_dead_servers=False)  # who is away stays in the list, however long this takes
        away, *known = (server.settings.node_name for server in cluster.followers())
        known.append((await cluster.leading()).settings.node_name)
        await cluster.stop(away)
        for name in ("s4", "s5"):
            await cluster.grow(name)
        await votes(cluster, "s1", "s2", "s3", "s4", "s5")
        for name in known:
            await eventually(cluster.leader)
            at = next(n for n in ("s4", "s5", *known) if n in cluster.servers and n != name)
            await cluster.call("raft.remove-peer", {"id": cluster.servers[name].host.identity.node_id}, at=at)
            await cluster.stop(name)
        await votes(cluster, away, "s4", "s5")
        server = await cluster.start(away)
        server.learn([f"127.0.0.1:{cluster.servers['s4'].rpc_port}"])  # `retry_join`
        await write(cluster, "k")
        await eventually(lambda: "k" in server.node.store.tables.kv.rows)
        assert "s4" in members(server)


async def test_h21_introduction_is_ignored_with_current_or_recent_leader(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Cluster(tmp_path) as cluster:
        server, other = cluster.followers()
        raft = server.node.raft
        assert raft is not None
        ca_key_pem = await eventually(lambda: server.node.store.secret(CLUSTER_CA_KEY))
        former = ServerInfo("id-s9", "s9", "127.0.0.1", 1, "9" * 64, "dc1")
        listed = sorted((*server.parts.roster._membership(raft).members, former))
        shown = introduce(Membership(server.node.cluster_id, "dc1", tuple(listed)), former.key_hash, ca_key_pem)
        about = {**other.host.bootstrap.join_request(), "node_id": "id-s9", "name": "s9", "key_hash": former.key_hash}
        peer = Peer(key_hash=former.key_hash, address="", name="s9", node_id="id-s9")

        def is_heard() -> bool:
            reply = server.parts.roster.answer_join({**about, **shown}, peer)
            return reply["state"] != WAITING and "s9" in [m.name for m in raft.accepted_peers]

        monkeypatch.setattr(roster, "ALONE_S", 0.0)
        await eventually(lambda: raft.leader_id)
        assert not is_heard()
        monkeypatch.setattr(roster, "ALONE_S", 3600.0)
        for name in set(cluster.servers) - {server.settings.node_name}:
            await cluster.stop(name)
        await eventually(lambda: raft.leader_id is None)
        assert not is_heard()
        monkeypatch.setattr(roster, "ALONE_S", 0.0)
        assert is_heard()


async def test_a_new_server_is_caught_up_by_a_snapshot(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    small = Limits(segment_bytes=64 << 10, snapshot_log_bytes=64 << 10, log_bytes_max=128 << 10)
    monkeypatch.setattr("rostra.server.wiring.raft.RaftLog", partial(RaftLog, limits=small))
    async with Cluster(tmp_path, size=1) as cluster:
        await prompt(cluster)
        for i in range(40):
            await (await cluster.leading()).node.own_write(SetKey(f"k{i}", bytes(16 << 10)))
        first = (await cluster.leading()).node.raft
        assert first is not None
        await eventually(lambda: first.metrics()["first_index"] > 1)
        second = await cluster.grow("s2")
        await votes(cluster, "s1", "s2")
        await eventually(lambda: second.node.store.index == leader(cluster).node.store.index)
        assert second.node.raft is not None
        assert second.node.raft.metrics()["snapshots_installed"] == 1
        await eventually(lambda: second.node.store.hash() == leader(cluster).node.store.hash())
        await cluster.stop("s2")
        again = await cluster.start("s2")
        await votes(cluster, "s1", "s2")
        await write(cluster, "after")
        await eventually(lambda: "after" in again.node.store.tables.kv.rows)


# -- being removed ---------------------------------------------------------------------------------------------------


async def test_removed_follower_is_told_and_can_be_readmitted(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        await prompt(cluster)
        gone = cluster.followers()[0].settings.node_name
        server = cluster.servers[gone]
        removed = await cluster.call("raft.remove-peer", {"name": gone})
        assert removed["name"] == gone
        await votes(cluster, *({"s1", "s2", "s3"} - {gone}))
        rows = (await cluster.leading()).node.store.tables.members.rows
        await eventually(lambda: (rows[gone].voter, rows[gone].status) == (False, "left"))
        await eventually(lambda: gone not in leader(cluster).node.store.tables.nodes.rows)

        async def is_refused() -> bool:  # by a server that knows of it by now
            try:
                (await server.parts.peers.dial_raft(members(server)[leader(cluster).settings.node_name])).abort()
            except Denied as e:
                return re.search(f"removed from this cluster.*add-peer {gone}", e.message) is not None
            return False

        await eventually(is_refused)
        await write(cluster, "meanwhile")
        await eventually(lambda: [w["name"] for w in cluster.waiting()] == [gone])
        await looked_at(cluster)
        assert gone not in cluster.suffrages()  # by itself it does not come back
        assert not server.node.is_leader
        await cluster.call("raft.add-peer", {"name": gone})
        await votes(cluster, "s1", "s2", "s3")
        await eventually(lambda: "meanwhile" in server.node.store.tables.kv.rows)


async def test_server_removed_during_row_sync_stays_left(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with Cluster(tmp_path) as cluster:
        await prompt(cluster)
        await looked_at(cluster)  # a round that still writes the first rows could be past `gone` when it is held
        lead = await cluster.leading()
        *_, gone = [name for name in members(lead) if name != lead.settings.node_name]
        reached = asyncio.Event()
        go_on = asyncio.Event()
        after = list[Any]()
        own_write = lead.node.own_write

        async def late(command: Any, **options: Any) -> Any:
            if isinstance(command, BindNode) and command.name != gone and not reached.is_set():
                reached.set()
                await go_on.wait()
            elif go_on.is_set() and getattr(command, "name", "") == gone:
                after.append(command)
            return await own_write(command, **options)

        monkeypatch.setattr(lead.node, "own_write", late)
        for member in members(lead).values():
            lead.parts.roster.note_version(member.id, {"version": "9.9.9"})  # each row is to be written again
        await eventually(reached.is_set)
        await cluster.call("raft.remove-peer", {"name": gone})
        go_on.set()
        await looked_at(cluster)
        row = (await cluster.leading()).node.store.tables.members.rows[gone]
        assert row.voter is False
        assert row.status == "left"
        assert after == []


async def test_leader_transfers_leadership_before_removal(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        old = await cluster.leading()
        name = old.settings.node_name
        await cluster.call("raft.remove-peer", {"id": old.host.identity.node_id}, at=name)
        await votes(cluster, *({"s1", "s2", "s3"} - {name}))
        await no_longer_leads(old)
        await write(cluster, "k")


async def test_removal_that_would_lose_quorum_is_refused(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        await prompt(cluster)
        first, second = (c.settings.node_name for c in cluster.followers())
        await cluster.stop(first)
        await eventually(
            lambda: (
                [m["name"] for m in leader(cluster).parts.roster.configuration()["members"] if not m["up"]] == [first]
            )
        )
        with pytest.raises(Conflict, match=f"bring back {first}"):
            await eventually(lambda: cluster.call("raft.remove-peer", {"name": second}))
        assert (await cluster.leading()).node.store.tables.members.rows[second].status == "alive"
        await cluster.call("raft.remove-peer", {"name": first})
        await votes(cluster, (await cluster.leading()).settings.node_name, second)
    async with Cluster(tmp_path / "one", size=1) as cluster:
        with pytest.raises(Conflict, match="last voting server"):
            await cluster.call("raft.remove-peer", {"name": "s1"})
        with pytest.raises(NotFound, match="its servers are s1"):
            await cluster.call("raft.remove-peer", {"name": "s7"})


async def test_a_server_whose_disk_was_wiped_is_replaced_under_its_name(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        await prompt(cluster, cleanup_dead_servers=False)
        name = cluster.followers()[0].settings.node_name
        former = cluster.servers[name].host.identity.node_id
        await cluster.stop(name)
        shutil.rmtree(tmp_path / name)
        await cluster.add(name)
        await eventually(cluster.waiting)
        (waiting,) = cluster.waiting()
        assert f"remove-peer -id={former}" in waiting["problem"]
        with pytest.raises(Conflict, match=f"remove-peer -id={former}"):
            await cluster.call("raft.add-peer", {"name": name})
        await cluster.call("raft.remove-peer", {"id": former})
        await cluster.call("raft.add-peer", {"name": name})
        await votes(cluster, "s1", "s2", "s3")
        assert members(await cluster.leading())[name].id != former
        await write(cluster, "k")
        await eventually(lambda: "k" in cluster.servers[name].node.store.tables.kv.rows)
        rows = (await cluster.leading()).node.store.tables.members.rows
        new_id = cluster.servers[name].host.identity.node_id
        await eventually(lambda: (rows[name].node_id, rows[name].voter) == (new_id, True))


# -- the log of a server -----------------------------------------------------------------------------------------------


async def test_a_server_that_lost_its_log_refuses_to_start_and_says_what_to_do(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        name = cluster.followers()[0].settings.node_name
        node_id = cluster.servers[name].host.identity.node_id
        await cluster.stop(name)
        shutil.rmtree(tmp_path / name / "server" / "raft")
        for _ in range(2):
            with pytest.raises(UnusableData, match=f"server/raft: its log is gone.*remove-peer -id={node_id}"):
                await cluster.start(name)
        assert (tmp_path / name / "server" / FILE_NAME).exists()


async def test_changed_members_survive_the_restart_of_all(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        await prompt(cluster)
        await cluster.grow("s4")
        replica = await cluster.grow("r1", non_voting_server=True)
        await eventually(lambda: replica.node.raft, what="r1 has heard that it is in")  # it restarts without retry_join
        await votes(cluster, "s1", "s2", "s3", "s4")
        gone = next(c.settings.node_name for c in cluster.followers() if c.settings.node_name in ("s1", "s2", "s3"))
        await cluster.call("raft.remove-peer", {"name": gone})
        left = {"s1", "s2", "s3", "s4"} - {gone}
        await votes(cluster, *left)
        for name in list(cluster.servers):
            await cluster.stop(name)
        for name in [*left, "r1"]:
            await cluster.start(name, non_voting_server=name == "r1")
        await eventually(cluster.leader)
        await votes(cluster, *left)
        await eventually(lambda: cluster.suffrages()["r1"] == "replica")
        await write(cluster, "k")
        await eventually(lambda: all("k" in c.node.store.tables.kv.rows for c in cluster.servers.values()))


# -- addresses ---------------------------------------------------------------------------------------------------------


async def test_server_address_change_is_followed(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        name = cluster.followers()[0].settings.node_name
        await cluster.stop(name)
        moved = await cluster.start(name, rpc_port=0)
        port = moved.rpc_port
        await eventually(lambda: all(members(c)[name].port == port for c in cluster.servers.values()), 20)
        await write(cluster, "k")
        await eventually(lambda: "k" in moved.node.store.tables.kv.rows)
        await eventually(lambda: leader(cluster).node.store.tables.members.rows[name].rpc_port == port)
        await eventually(
            lambda: [s["port"] for s in leader(cluster).parts.servers.listed() if s["name"] == name] == [port]
        )


async def test_servers_with_all_new_addresses_reconnect_through_join_addresses(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        for name in cluster.names:
            await cluster.stop(name)
        for name in cluster.names:
            await cluster.start(name, rpc_port=0)
        ports = {name: server.rpc_port for name, server in cluster.servers.items()}
        for server in cluster.servers.values():
            server.learn([f"127.0.0.1:{port}" for port in ports.values()])
        await eventually(cluster.leader, 20)

        def is_known() -> bool:
            server = cluster.leader()
            return server is not None and {n: m.port for n, m in members(server).items()} == ports

        await eventually(is_known, 20)


async def test_returning_server_accepts_newly_added_leader(tmp_path: Path) -> None:
    """Its own list does not have that leader yet, and only the leader could send it the list that does."""
    async with Cluster(tmp_path) as cluster:
        await prompt(cluster, cleanup_dead_servers=False)
        away = cluster.followers()[0].settings.node_name
        await cluster.stop(away)
        await cluster.grow("s4")
        await votes(cluster, "s1", "s2", "s3", "s4")
        await cluster.call("raft.transfer-leader", {"name": "s4"})
        await eventually(lambda: (c := cluster.leader()) is not None and c.settings.node_name == "s4")
        await write(cluster, "k")
        back = await cluster.start(away)
        await eventually(lambda: "k" in back.node.store.tables.kv.rows, 15)
        await eventually(lambda: "s4" in members(back))


# -- autopilot ---------------------------------------------------------------------------------------------------------


async def test_autopilot_health_reports_servers_and_failure_tolerance(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        await prompt(cluster)
        await eventually(lambda: all(s["healthy"] for s in leader(cluster).parts.autopilot.health()["servers"]))
        health = await cluster.call("autopilot.health", {}, at=cluster.followers()[0].settings.node_name)
        assert health["healthy"] is True
        assert health["failure_tolerance"] == 1
        assert [s["leader"] for s in health["servers"]].count(True) == 1
        assert {s["serf_status"] for s in health["servers"]} == {"alive"}
        await cluster.stop(cluster.followers()[0].settings.node_name)

        async def is_ill() -> bool:
            health = await cluster.call("autopilot.health", {})
            return (health["healthy"], health["failure_tolerance"]) == (False, 0)

        await eventually(is_ill)


async def test_dead_server_is_kept_until_replaced_and_rejoins_by_itself(
    tmp_path: Path,
) -> None:
    async with Cluster(tmp_path) as cluster:
        await prompt(cluster)
        dead = cluster.followers()[0].settings.node_name
        await cluster.stop(dead)
        rows = (await cluster.leading()).node.store.tables.members.rows
        (await cluster.leading()).parts.leader.health._liveness.since = 0.0  # its grace for agents is over
        await eventually(lambda: rows[dead].status == "failed", 20)
        await looked_at(cluster)
        assert dead in cluster.suffrages()  # of two servers both would be needed, of three two
        first = await cluster.leading()
        raft = first.node.raft
        assert raft is not None
        term = raft.term
        await cluster.grow("s4")
        left = {"s1", "s2", "s3", "s4"} - {dead}
        await votes(cluster, *left)
        await eventually(lambda: rows[dead].voter is False)

        def is_remembered() -> bool:
            """By the leader that removed it. An election may have cut that short."""
            removed = [(one["id"], one["name"]) for one in first.parts.roster.configuration()["removed"]]
            return removed == [(rows[dead].node_id, dead)] or raft.term != term

        await eventually(is_remembered)
        back = await cluster.start(dead)
        await votes(cluster, "s1", "s2", "s3", "s4")
        await eventually(lambda: rows[dead].status == "alive")
        await write(cluster, "k")
        await eventually(lambda: "k" in back.node.store.tables.kv.rows)


async def test_auto_admit_replaces_wiped_server(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        await prompt(cluster, auto_admit_servers=True)
        name = cluster.followers()[0].settings.node_name
        former = cluster.servers[name].host.identity.node_id
        await cluster.stop(name)
        shutil.rmtree(tmp_path / name)
        new = await cluster.add(name)
        (await cluster.leading()).parts.leader.health._liveness.since = 0.0  # its grace for agents is over
        await eventually(
            lambda: name in members(leader(cluster)) and members(leader(cluster))[name].id == new.host.identity.node_id,
            20,
        )
        assert new.host.identity.node_id != former
        await votes(cluster, "s1", "s2", "s3")
        await eventually(lambda: leader(cluster).node.store.tables.nodes.rows[name].id == new.host.identity.node_id)


async def test_force_leave_takes_a_dead_server_out(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        await prompt(cluster, cleanup_dead_servers=False)
        name = cluster.followers()[0].settings.node_name
        with pytest.raises(Conflict, match="is alive"):
            await cluster.call("member.force-leave", {"name": name, "prune": False})
        await cluster.stop(name)

        async def left() -> bool:
            try:
                await cluster.call("member.force-leave", {"name": name, "prune": True})
            except Conflict:  # it is not missed yet
                return False
            return True

        await eventually(left, 20)
        await votes(cluster, *({"s1", "s2", "s3"} - {name}))
        await eventually(lambda: name not in leader(cluster).node.store.tables.members.rows)


# -- the end ---------------------------------------------------------------------------------------------------------


async def test_stopping_leader_transfers_leadership(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        await eventually(lambda: all(c.node.leader_id for c in cluster.servers.values()))
        old = await cluster.leading()
        await cluster.stop(old.settings.node_name)
        await eventually(lambda: any(c.node.is_leader for c in cluster.servers.values()))


async def test_concurrent_configuration_change_is_refused(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        books = (await cluster.leading()).parts.roster
        books._change = "adding s9"
        with pytest.raises(Conflict, match="adding s9"):
            await cluster.call(
                "raft.remove-peer",
                {"name": cluster.followers()[0].settings.node_name},
                at=leader(cluster).settings.node_name,
            )
        books._change = ""
        with pytest.raises(RostraError, match="specify the server"):
            await cluster.call("raft.remove-peer", {})

"""Bootstrap never forms two clusters with a common member, despite partitions, lost messages and crashes."""

import asyncio
import json
import os
import random
import uuid
from dataclasses import replace
from typing import Any

import pytest

from rostra.server.members import bootstrap as bs
from rostra.server.members.bootstrap import Bootstrap
from rostra.server.members.bootstrap_file import (
    FILE_NAME,
    Membership,
    ServerInfo,
    Stored,
    dump,
    dump_membership,
    load,
    parse_membership,
)
from rostra.server.members.bootstrap_protocol import (
    COMMIT,
    FRESH_S,
    HELLO,
    JOIN,
    LISTEN_S,
    MEMBER,
    PREPARE,
    REFUSE,
    WAITING,
    BootstrapProtocol,
)
from rostra.wire.errors import BadRequest, Conflict, Denied, Internal, TooLarge

#: More of them with SIM_SEEDS=1000.
SEEDS = int(os.environ.get("SIM_SEEDS", "12"))


def server(n: int, **changed) -> ServerInfo:
    info = ServerInfo(f"{n:08d}-0000-4000-8000-000000000000", f"s{n}", f"10.0.0.{n}", 8300, f"{n:064x}")
    return replace(info, **changed)


# -- a simulated world for the pure core -----------------------------------------------------------------------------


class World:
    """Pure protocol objects with disks, on a network that loses, delays and repeats messages. Deterministic per
    seed.
    """

    def __init__(self, seed: int, count: int, expect: int, *, loss: float = 0.2) -> None:
        self.random = random.Random(seed)
        self.now = 0.0
        self.loss = loss
        self.expect = expect
        self.infos = [server(n) for n in range(1, count + 1)]
        self.random.shuffle(self.infos)
        self.expecting = count  # how many of the servers have `bootstrap_expect`
        self.disks = [Stored() for _ in self.infos]
        self.founders: list[BootstrapProtocol | None] = [None] * count
        self.queue: list[tuple] = []
        self.cut: set[frozenset[int]] = set()
        self.ever_committed: dict[int, str] = {}
        self.clusters: dict[str, Membership] = {}

    def start(self, i: int) -> None:
        self.founders[i] = BootstrapProtocol(
            self.infos[i],
            self.expect if i < self.expecting else 0,
            self.disks[i],
            instance=str(self.random.random()),
            new_id=lambda: f"c{self.random.getrandbits(64):016x}",
        )

    def crash(self, i: int) -> None:
        self.founders[i] = None

    def store(self, i: int, stored: Stored) -> bool:
        """Store the state. Return False if the server crashed, before or after the write reached the disk."""
        founder = self.founders[i]
        assert founder is not None
        if stored == founder.stored:
            return True
        dies = self.random.random() < self.dying
        if not dies or self.random.random() < 0.5:
            self.disks[i] = stored
        if dies:
            self.crash(i)
            return False
        founder.stored = stored
        return True

    dying = 0.0

    def index(self, address: str) -> int | None:
        return next((i for i, info in enumerate(self.infos) if info.host_port == address), None)

    def turn(self, i: int) -> None:
        founder = self.founders[i]
        if founder is None:
            return
        reached = {peer.address for peer in founder.peers.values()} | {founder.me.host_port}
        unanswered = [info.host_port for info in self.infos[: self.expecting] if info.host_port not in reached]
        founder.update_mixed(self.now, listened_s=LISTEN_S, unanswered=unanswered, is_enrolled=False)
        while True:
            plan = founder.plan(self.now)
            if plan.stored == founder.stored:
                break
            if not self.store(i, plan.stored):
                return
        self.check()
        for j, info in enumerate(self.infos):
            if j != i:
                self.send(i, j, HELLO, founder.hello(), info.host_port)
        for call in plan.calls:
            if (called := self.index(call.address)) is not None:
                self.send(i, called, call.kind, call.args, call.address)

    def send(self, i, j, kind, args, address, reply_to=None):
        if frozenset((i, j)) in self.cut or self.random.random() < self.loss:
            return
        for _ in range(1 + (self.random.random() < 0.1)):
            self.queue.append((i, j, kind, args, address, reply_to))

    def deliver(self) -> None:
        if not self.queue:
            return
        i, j, kind, args, address, reply_to = self.queue.pop(self.random.randrange(len(self.queue)))
        receiver = self.founders[j]
        if receiver is None:
            return
        key_hash = self.infos[i].key_hash
        if kind == "reply":
            if reply_to == receiver.instance:
                receiver.note(args, key_hash, self.now, address=address)
            return
        try:
            stored, reply = receiver.answer(kind, args, key_hash, self.now)
        except Exception:
            return
        if self.store(j, stored):
            sender = self.founders[i]
            self.send(j, i, "reply", reply, address, sender.instance if sender else None)
        self.check()

    def check(self) -> None:
        for i, disk in enumerate(self.disks):
            if disk.committed is not None:
                before = self.ever_committed.setdefault(i, disk.committed.cluster_id)
                assert before == disk.committed.cluster_id, "a server changed its cluster"
                assert self.clusters.setdefault(before, disk.committed) == disk.committed
                assert len(disk.committed.members) == self.expect
                assert self.infos[i] in disk.committed.members
        members = [m for c in self.clusters.values() for m in c.members]
        assert len(set(members)) == len(members), "two clusters have a common member"

    def step(self) -> None:
        self.now += self.random.random() * 0.02
        if self.random.random() < 0.15:
            self.turn(self.random.randrange(len(self.infos)))
        else:
            self.deliver()
        if len(self.queue) > 400:
            del self.queue[: len(self.queue) // 2]

    def calm(self, steps: int = 6000) -> None:
        """Stop injecting faults: every server runs and every message arrives."""
        self.dying = 0.0
        self.loss = 0.0
        self.cut = set()
        for i, founder in enumerate(self.founders):
            if founder is None:
                self.start(i)
        for _ in range(steps):
            self.step()
            if all(d.committed for d in self.disks):
                return


@pytest.mark.parametrize("expect", [1, 2, 3, 5])
def test_connected_servers_bootstrap_one_cluster(expect):
    for seed in range(10):
        world = World(seed, expect, expect, loss=0.0)
        world.calm()
        found = {d.committed for d in world.disks}
        assert len(found) == 1, f"seed {seed}"
        (membership,) = found
        assert membership is not None
        assert [m.node_id for m in membership.members] == sorted(i.node_id for i in world.infos)


@pytest.mark.parametrize("expect", [2, 3])
def test_crashes_and_lost_messages_end_in_one_cluster(expect):
    for seed in range(SEEDS):
        world = World(seed, expect, expect, loss=0.3)
        world.dying = 0.4
        for i in range(expect):
            world.start(i)
        for _ in range(600):
            world.step()
            for i in range(expect):
                if world.random.random() < 0.004:
                    world.crash(i)
                elif world.founders[i] is None and world.random.random() < 0.02:
                    world.start(i)
        world.calm()
        assert len({d.committed for d in world.disks}) == 1, f"seed {seed}"
        assert world.disks[0].committed, f"seed {seed}"


@pytest.mark.slow
@pytest.mark.parametrize(("count", "expect"), [(4, 2), (5, 2), (4, 3), (6, 3), (7, 3)])
def test_partitions_never_bootstrap_overlapping_clusters(count, expect):
    for seed in range(SEEDS // 2):
        world = World(seed, count, expect, loss=0.1)
        world.dying = 0.2
        for i in range(count):
            world.start(i)
        for _ in range(900):
            if world.random.random() < 0.01:
                sides = [world.random.random() < 0.5 for _ in range(count)]
                pairs = [(i, j) for i in range(count) for j in range(i) if sides[i] != sides[j]]
                world.cut = {frozenset(p) for p in pairs}
            world.step()
            for i in range(count):
                if world.founders[i] is None and world.random.random() < 0.02:
                    world.start(i)
        world.calm(2500)
        assert world.clusters, f"seed {seed}: no cluster at all"


@pytest.mark.slow
@pytest.mark.parametrize(("count", "expecting"), [(3, 1), (3, 2), (6, 1), (6, 2), (6, 3)])
def test_servers_without_expect_complete_exactly_one_cluster(count, expecting):
    for seed in range(SEEDS // 3):
        world = World(seed, count, 3, loss=0.1)
        world.expecting = expecting
        world.dying = 0.2
        for _ in range(900):
            if world.random.random() < 0.01:
                sides = [world.random.random() < 0.5 for _ in range(count)]
                world.cut = {frozenset((i, j)) for i in range(count) for j in range(i) if sides[i] != sides[j]}
            world.step()
            for i in range(count):
                if world.founders[i] is None and world.random.random() < 0.02:
                    world.start(i)
        world.calm()
        assert len(world.clusters) == 1, f"seed {seed}"


def test_lost_proposer_is_replaced_by_a_new_server():
    """s1 proposed to s2 and died with its disk; s3 never heard of it. s2, s3 and the new s4 bootstrap the cluster."""
    world = World(1, 4, 3, loss=0.0)
    world.infos = [server(n) for n in (1, 2, 3, 4)]
    dead = Membership("dead", "dc1", tuple(world.infos[:3]))
    world.disks[1] = Stored(prepared=dead)
    world.cut = {frozenset((0, i)) for i in (1, 2, 3)}
    for i in (1, 2, 3):
        world.start(i)
    for _ in range(9000):
        world.step()
    assert {d.committed and d.committed.cluster_id for d in world.disks[1:]} == set(world.clusters)
    assert "dead" not in world.clusters
    assert "dead" in world.disks[2].refused


def test_proposal_commits_without_its_proposer():
    world = World(1, 3, 3, loss=0.0)
    world.infos = [server(n) for n in (1, 2, 3)]
    held = Membership("c", "dc1", tuple(world.infos))
    world.disks = [Stored(prepared=held) for _ in range(3)]
    world.start(1)
    world.start(2)
    for _ in range(500):
        world.step()
    assert world.disks[1].committed == world.disks[2].committed == held


# -- single decisions ------------------------------------------------------------------------------------------------

A, B, C, D = (server(n) for n in (1, 2, 3, 4))


def founder(me=A, expect=3, stored=None, **more) -> BootstrapProtocol:
    return BootstrapProtocol(
        me, expect, stored or Stored(), instance=f"{me.name} {me.key_hash}", new_id=lambda: "new", **more
    )


def proposal(*members, cluster_id="p", datacenter="dc1"):
    infos = tuple(sorted(replace(m, datacenter=datacenter) for m in members))
    return {"proposal": dump_membership(Membership(cluster_id, datacenter, infos))}


def meet(one: BootstrapProtocol, *others: BootstrapProtocol, now=0.0) -> None:
    """Record hellos from `others` at `one`, in which they report that they see every server."""
    everyone = {f.me.key_hash for f in (one, *others)}
    for other in others:
        said = {**other.hello(), "sees": sorted(everyone - {other.me.key_hash})}
        one.note(said, other.me.key_hash, now, address=other.me.host_port)


def test_only_the_lowest_node_id_proposes():
    low = founder(A, 2)
    high = founder(B, 2)
    meet(low, founder(B, 2))
    meet(high, founder(A, 2))
    assert low.plan(0).stored.prepared == Membership("new", "dc1", (A, B))
    assert high.plan(0).stored == Stored()


def test_nothing_is_proposed_before_the_members_see_each_other():
    one = founder(A, 3)
    for other in (founder(B, 3), founder(C, 3)):
        one.note(other.hello(), other.me.key_hash, 0.0, address=other.me.host_port)
    plan = one.plan(0)
    assert plan.stored == Stored()
    assert plan.remarks[-1].event == "waiting for servers to reach each other"


def test_server_that_was_never_reached_is_not_counted():
    one = founder(A, 2)
    one.note({**founder(B, 2).hello(), "sees": [A.key_hash]}, B.key_hash, 0.0)
    assert one.plan(0).stored == Stored()


def test_silent_server_is_not_counted():
    one = founder(A, 2)
    meet(one, founder(B, 2))
    assert one.plan(FRESH_S + 0.1).stored == Stored()


def test_existing_cluster_prevents_bootstrap():
    one = founder(A, 2)
    theirs = Membership("old", "dc1", (C, D))
    meet(one, founder(B, 2), founder(C, 2, Stored(committed=theirs)))
    plan = one.plan(0)
    assert plan.stored == Stored()
    assert "is waiting to be admitted" in plan.remarks[0].event
    stored, reply = one.answer(PREPARE, proposal(A, B), B.key_hash, 0)
    assert not reply["ok"]
    assert stored.refused == ("p",)


def let_in(one: BootstrapProtocol, *servers, cluster_id="old", by=C, **changed):
    infos = tuple(sorted((*servers, replace(one.me, suffrage="learner"))))
    membership = dump_membership(Membership(cluster_id, "dc1", infos))
    hello = founder(by, 2, Stored(committed=Membership("old", "dc1", (C, D)))).hello()
    return {**hello, "state": MEMBER, "leader": "", "membership": membership, **changed}


def test_join_requests_go_to_all_servers_until_the_leader_is_known():
    one = founder(A, 2)
    theirs = Membership("old", "dc1", (C, D))
    meet(one, founder(C, 2, Stored(committed=theirs)), founder(D, 2, Stored(committed=theirs)))
    calls = one.plan(0).calls
    assert [(c.kind, c.address) for c in calls] == [(JOIN, C.host_port), (JOIN, D.host_port)]
    assert one.join_request()["suffrage"] == "learner"
    assert one.handle_join_reply({"state": WAITING, "leader": D.host_port}, C.key_hash) == Stored()
    assert [c.address for c in one.plan(0).calls] == [D.host_port]
    assert one.handle_join_reply({"state": WAITING, "leader": ""}, D.key_hash) == Stored()
    assert len(one.plan(0).calls) == 2
    one.twin = "10.0.0.9:8300"
    assert one.plan(0).calls == ()


def test_admitted_server_stores_the_membership():
    one = founder(A, 3)
    meet(one, founder(C, 2, Stored(committed=Membership("old", "dc1", (C, D)))))
    stored = one.handle_join_reply(let_in(one, C, D), C.key_hash)
    assert stored.committed is not None
    assert [(m.name, m.suffrage) for m in stored.committed.members] == [
        ("s1", "learner"),
        ("s3", "voter"),
        ("s4", "voter"),
    ]
    assert parse_membership(dump_membership(stored.committed)) == stored.committed


def test_listed_voter_without_a_log_waits_for_replacement():
    one = founder(A, 3)
    meet(one, founder(C, 2, Stored(committed=Membership("old", "dc1", (C, D)))))
    lost = {**let_in(one, C), "membership": dump_membership(Membership("old", "dc1", (A, C)))}
    assert one.handle_join_reply(lost, C.key_hash) == Stored()
    remark = one.plan(0).remarks[0]
    assert remark.level == "err"
    assert "log is missing" in remark.event
    assert f"remove-peer -id={A.node_id}" in remark.fields["hint"]
    assert one.handle_join_reply({"state": WAITING, "leader": ""}, C.key_hash) == Stored()  # it was removed
    assert "is waiting to be admitted" in one.plan(0).remarks[0].event
    assert one.handle_join_reply(let_in(one, C), C.key_hash).committed is not None


@pytest.mark.parametrize(
    "reply",
    [
        lambda one: let_in(one, C, D, cluster_id="another"),
        lambda one: let_in(one, D),  # the membership lacks the responder
        lambda one: {**let_in(one, C), "membership": dump_membership(Membership("old", "dc1", (C, D)))},
        lambda one: {**let_in(one, C), "membership": {"cluster_id": "old"}},
        lambda one: {**let_in(one, C), "membership": None},
        lambda one: let_in(replace_me(one, name="s9"), C),
        lambda one: let_in(replace_me(one, node_id=B.node_id), C),
        lambda one: {**let_in(one, C), "leader": 7},
    ],
)
def test_inconsistent_admission_is_refused(reply):
    one = founder(A, 3)
    meet(one, founder(C, 2, Stored(committed=Membership("old", "dc1", (C, D)))))
    with pytest.raises(BadRequest):
        one.handle_join_reply(reply(one), C.key_hash)


def replace_me(one: BootstrapProtocol, **changed) -> BootstrapProtocol:
    return founder(replace(one.me, **changed))


def test_prepared_or_committed_server_ignores_admission():
    for stored in (Stored(prepared=Membership("p", "dc1", (A, B))), Stored(committed=Membership("p", "dc1", (A, B)))):
        one = founder(A, 2, stored)
        meet(one, founder(C, 2, Stored(committed=Membership("old", "dc1", (C, D)))))
        assert one.handle_join_reply(let_in(one, C, D), C.key_hash) == stored
        assert not [c for c in one.plan(0).calls if c.kind == JOIN]


@pytest.mark.parametrize(
    ("other", "expect", "event"),
    [
        (B, 3, "cannot bootstrap: servers differ in bootstrap_expect"),
        (replace(B, datacenter="dc2"), 2, "ignoring a server of another datacenter"),
        (replace(B, name=A.name), 2, "cannot bootstrap: two servers have the same name"),
        (replace(B, address=A.address), 2, "cannot bootstrap: two servers have the same address"),
        (replace(B, node_id=A.node_id), 2, "another server has this server's identity"),
    ],
)
def test_conflicting_servers_do_not_bootstrap_and_log_why(other, expect, event):
    one = founder(A, 2)
    meet(one, founder(other, expect))
    plan = one.plan(0)
    assert plan.stored == Stored()
    assert plan.remarks[0].event.startswith(event)


def test_lowest_ids_bootstrap_if_there_are_extra_servers():
    one = founder(A, 2)
    meet(one, founder(C, 2), founder(B, 2))
    prepared = one.plan(0).stored.prepared
    assert prepared is not None
    assert prepared.members == (A, B)


def test_expect_zero_never_bootstraps():
    one = founder(A, 0)
    meet(one, founder(B, 0))
    assert one.plan(0).stored == Stored()


@pytest.mark.parametrize("doubter", [0, 1])
@pytest.mark.parametrize("doubt", [{}, {"listened_s": 1.0}, {"unanswered": [D.host_port]}, {"is_enrolled": True}])
def test_mixed_bootstrap_waits_while_any_member_may_have_missed_a_cluster(doubter, doubt):
    servers = [founder(A, 2), founder(B, 0)]
    sure: dict[str, Any] = {"listened_s": LISTEN_S, "unanswered": [], "is_enrolled": False}
    servers[doubter].update_mixed(0, **sure | doubt)
    servers[1 - doubter].update_mixed(0, **sure)
    meet(*servers)
    assert (servers[0].plan(0).stored == Stored()) == bool(doubt)


def test_replica_takes_no_part_in_a_mixed_bootstrap():
    replica = founder(B, 0, suffrage="replica")
    replica.update_mixed(0, listened_s=LISTEN_S, unanswered=[], is_enrolled=False)
    assert not replica.hello()["allows_mixed"]
    assert not replica.answer(PREPARE, proposal(A, B), A.key_hash, 0)[1]["ok"]


def test_hello_with_another_key_is_denied():
    with pytest.raises(Denied):
        founder().answer(HELLO, founder(B).hello(), C.key_hash, 0)


def test_only_members_may_propose_and_commit():
    one = founder(A, 2)
    with pytest.raises(Denied):
        one.answer(PREPARE, proposal(A, B), C.key_hash, 0)
    with pytest.raises(BadRequest):
        one.answer(PREPARE, proposal(B, C), C.key_hash, 0)
    one.stored = Stored(prepared=Membership("p", "dc1", (A, B)))
    with pytest.raises(Denied):
        one.answer(COMMIT, {"cluster_id": "p"}, C.key_hash, 0)


def test_prepare_and_refuse_exclude_each_other():
    one = founder(B, 2)
    stored, reply = one.answer(PREPARE, proposal(A, B), A.key_hash, 0)
    assert reply["ok"]
    assert reply["prepared"] == "p"
    one.stored = stored
    assert not one.answer(REFUSE, {"cluster_id": "p"}, A.key_hash, 0)[1]["ok"]
    one.stored = Stored(refused=("p",))
    assert not one.answer(PREPARE, proposal(A, B), A.key_hash, 0)[1]["ok"]


def test_proposal_of_the_lower_id_wins():
    one = founder(C, 2, Stored(prepared=Membership("p", "dc1", (B, C))))
    stored, reply = one.answer(PREPARE, proposal(A, C, cluster_id="q"), A.key_hash, 0)
    assert stored == one.stored
    assert reply["ok"] is False
    one = founder(C, 2, Stored(prepared=Membership("p", "dc1", (A, C))))
    stored, reply = one.answer(PREPARE, proposal(B, C, cluster_id="q"), B.key_hash, 0)
    assert stored.refused == ("q",)


def test_proposal_with_our_stale_address_is_refused():
    stored, reply = founder(B, 2).answer(PREPARE, proposal(A, replace(B, rpc_port=1)), A.key_hash, 0)
    assert not reply["ok"]
    assert stored.refused == ("p",)


def test_commit_of_an_unknown_proposal_changes_nothing():
    one = founder(B, 2)
    stored, reply = one.answer(COMMIT, {"cluster_id": "p"}, A.key_hash, 0)
    assert stored == Stored()
    assert reply["ok"] is False


def test_committed_server_prepares_no_other_cluster():
    one = founder(B, 2, Stored(committed=Membership("p", "dc1", (A, B))))
    stored, reply = one.answer(PREPARE, proposal(B, C, cluster_id="q"), C.key_hash, 0)
    assert stored == one.stored
    assert reply["ok"] is False
    assert reply["cluster_id"] == "p"
    assert one.answer(COMMIT, {"cluster_id": "p"}, A.key_hash, 0)[1]["ok"]


def test_arbitrary_request_is_refused_or_harmless():
    chance = random.Random(7)
    junk: list[Any] = [None, 1, "", "x" * 300, [], {}, ["a"], {"members": 1}, b"x", True, -1, 1 << 70, "\n"]
    base: dict[str, Any] = {**founder(B).hello(), **proposal(A, B, C), "cluster_id": "p"}
    for _ in range(3000):
        args = {k: chance.choice(junk) if chance.random() < 0.2 else v for k, v in base.items()}
        if isinstance(args.get("proposal"), dict) and chance.random() < 0.5:
            args["proposal"] = {k: chance.choice([v, chance.choice(junk)]) for k, v in args["proposal"].items()}
        for kind in (HELLO, PREPARE, COMMIT, REFUSE, "bootstrap.other"):
            try:
                founder().answer(kind, args, B.key_hash, 0)
            except BadRequest, Denied, TooLarge:
                pass


# -- the shell: files, time, concurrency -----------------------------------------------------------------------------


class Net:
    """Real `Bootstrap`s on real files; calls go straight to `handle`."""

    def __init__(self, tmp_path, infos, expect):
        self.path = tmp_path
        self.infos = infos
        self.expect = expect
        self.servers: dict[str, Bootstrap] = {}
        self.keys: dict[str, str] = {}
        self.calls: list[tuple[str, str]] = []
        self.drop = lambda kind: False

    def start(self, info, **more) -> Bootstrap:
        b = self.servers[info.host_port] = Bootstrap(self.path / info.name, info, self.expect, **more)
        return b

    def run(self, info, *candidates, **more):
        async def call(address, kind, args):
            await asyncio.sleep(0)
            self.calls.append((address, kind))
            if address not in self.servers or self.drop(kind):
                raise ConnectionRefusedError
            reply = self.servers[address].handle(kind, args, info.key_hash)
            await asyncio.sleep(0.001)
            return reply, self.keys.get(address) or next(i.key_hash for i in self.infos if i.host_port == address)

        return self.servers[info.host_port].run(lambda: list(candidates), call, **more)


async def ask_nobody(address, kind, args):
    raise AssertionError("there is nobody to ask")


async def test_single_server_commits_at_once(tmp_path):
    net = Net(tmp_path, [A], 1)
    membership = await asyncio.wait_for(net.start(A).run(lambda: [A.host_port], ask_nobody), 60)
    assert membership.members == (A,)
    path = tmp_path / "s1" / FILE_NAME
    assert path.stat().st_mode & 0o777 == 0o600
    assert str(uuid.UUID(membership.cluster_id)) == membership.cluster_id
    assert net.start(A).committed == membership


async def test_single_server_looks_for_an_existing_cluster_first(tmp_path):
    net = Net(tmp_path, [A, B], 1)
    net.start(B)
    await net.run(B)
    b = net.start(A)
    task = asyncio.create_task(net.run(A, B.host_port))
    async with asyncio.timeout(30):
        while b._protocol.existing is None:
            await asyncio.sleep(0.01)
    assert b.committed is None
    assert not task.done()
    task.cancel()


async def test_three_converge_when_the_last_has_started(tmp_path):
    """s1 knows nobody; s2 and s3 know only s1."""
    net = Net(tmp_path, [A, B, C], 3)
    for info in (A, B):
        net.start(info)
    early = [asyncio.create_task(net.run(A)), asyncio.create_task(net.run(B, A.host_port))]
    await asyncio.sleep(0.3)
    assert not any(t.done() for t in early)
    net.start(C)
    found = await asyncio.wait_for(asyncio.gather(*early, net.run(C, A.host_port)), 60)
    assert len(set(found)) == 1
    assert found[0].members == (A, B, C)
    files = {(tmp_path / i.name / FILE_NAME).read_bytes() for i in (A, B, C)}
    assert len(files) == 1


async def test_number_of_hellos_is_limited(tmp_path):
    net = Net(tmp_path, [A, B, C], 3)
    for info in (A, B):
        net.start(info)
    tasks = [asyncio.create_task(net.run(i, A.host_port, B.host_port, C.host_port)) for i in (A, B)]
    await asyncio.sleep(1.0)
    assert len(net.calls) < 60
    for t in tasks:
        t.cancel()


async def test_lost_commit_is_learned_from_the_next_hello(tmp_path):
    net = Net(tmp_path, [A, B, C], 3)
    net.drop = lambda kind: kind == COMMIT
    for info in (A, B, C):
        net.start(info)
    found = await asyncio.wait_for(asyncio.gather(*(net.run(i, A.host_port, B.host_port) for i in (A, B, C))), 60)
    assert len(set(found)) == 1


@pytest.mark.parametrize("seed", range(12))
async def test_servers_converge_after_a_crash_at_each_write(tmp_path, seed):
    chance = random.Random(seed)
    net = Net(tmp_path, [A, B, C], 3)
    net.drop = lambda kind: chance.random() < 0.2

    class Died(OSError):
        pass

    class Mortal(Bootstrap):
        deaths = 4
        dead: asyncio.Event

        def _save(self, stored):
            dies = Mortal.deaths > 0 and chance.random() < 0.7
            Mortal.deaths -= dies
            if not dies or chance.random() < 0.5:
                super()._save(stored)
            if dies:
                net.servers.pop(self._protocol.me.host_port, None)
                self.dead.set()
                raise Died(5, "died")

    async def live(info):
        while True:
            b = net.servers[info.host_port] = Mortal(tmp_path / info.name, info, 3)
            b.dead = asyncio.Event()
            running = asyncio.create_task(net.run(info, A.host_port, B.host_port, C.host_port, period_s=0.01))
            dead = asyncio.create_task(b.dead.wait())
            await asyncio.wait([running, dead], return_when=asyncio.FIRST_COMPLETED)
            dead.cancel()
            if not b.dead.is_set():
                return running.result()
            running.cancel()
            await asyncio.gather(running, return_exceptions=True)

    found = await asyncio.wait_for(asyncio.gather(live(A), live(B), live(C)), 20)
    assert len(set(found)) == 1
    assert found[0].members == (A, B, C)


async def test_response_with_a_mismatched_key_is_ignored(tmp_path):
    net = Net(tmp_path, [A, B], 2)
    net.start(A)
    net.start(B)
    net.keys[B.host_port] = C.key_hash
    task = asyncio.create_task(net.run(A, B.host_port))
    await asyncio.sleep(0.3)
    assert net.servers[A.host_port].committed is None
    assert B.key_hash not in net.servers[A.host_port]._protocol.peers
    task.cancel()


async def test_failed_write_is_not_acknowledged(tmp_path, monkeypatch):
    b = Bootstrap(tmp_path, B, 2)

    def full(*_):
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(bs, "write_durably", full)
    with pytest.raises(Internal, match="No space"):
        b.handle(PREPARE, proposal(A, B), A.key_hash)
    assert b._protocol.stored == Stored()


def test_a_damaged_or_newer_file_is_refused_and_kept(tmp_path):
    path = tmp_path / FILE_NAME
    for content, error in [(b"{", BadRequest), (b'{"format": 1}', BadRequest), (b'{"format": 3}', Conflict)]:
        path.write_bytes(content)
        with pytest.raises(error, match=FILE_NAME):
            Bootstrap(tmp_path, A, 1)
        assert path.read_bytes() == content


def test_stored_state_round_trips(tmp_path):
    m = Membership("p", "dc1", (A, B))
    for stored in (Stored(), Stored(prepared=m, refused=("x", "y")), Stored(committed=m, started=True)):
        (tmp_path / "f").write_bytes(dump(stored))
        assert load(tmp_path / "f") == stored


async def test_missing_or_foreign_bootstrap_file_is_refused(tmp_path):
    with pytest.raises(Conflict, match="has data"):
        Bootstrap(tmp_path, A, 1, has_data=True)
    await Bootstrap(tmp_path, A, 1).run(list, ask_nobody)
    with pytest.raises(Conflict, match="key"):
        Bootstrap(tmp_path, replace(A, key_hash=B.key_hash), 1)
    assert Bootstrap(tmp_path, A, 1, has_data=True).committed


async def test_server_that_lost_its_log_refuses_to_start(tmp_path):
    b = Bootstrap(tmp_path, A, 1)
    await b.run(list, ask_nobody)
    assert Bootstrap(tmp_path, A, 1).committed  # it stopped before it had a log
    b.note_started()
    assert Bootstrap(tmp_path, A, 1, has_data=True).committed
    for has_data in (False, True):  # a snapshot holds no votes
        with pytest.raises(Conflict, match=f"log in .* is gone.*remove-peer -id={A.node_id}"):
            Bootstrap(tmp_path, A, 1, has_data=has_data, has_log=False)


def test_format_1_file_implies_a_log(tmp_path):
    members = [{"id": A.node_id, "name": A.name, "address": A.address, "port": 8300, "key_hash": A.key_hash}]
    data = {"cluster_id": "p", "datacenter": "dc1", "members": members}
    for committed, started in ((data, True), (None, False)):
        held = {"format": 1, "prepared": None, "committed": committed, "refused": ["x"]}
        (tmp_path / FILE_NAME).write_text(json.dumps(held))
        stored = load(tmp_path / FILE_NAME)
        assert stored.started == started
        assert stored.refused == ("x",)
        assert bool(stored.committed) == started
    (tmp_path / FILE_NAME).write_text(json.dumps({**held, "committed": data}))
    assert Bootstrap(tmp_path, A, 1, has_data=True).committed == Membership("p", "dc1", (A,))
    with pytest.raises(Conflict, match="is gone"):
        Bootstrap(tmp_path, A, 1)


def test_replica_never_bootstraps(tmp_path):
    b = Bootstrap(tmp_path, A, 1, suffrage="replica")
    assert b._protocol.plan(0).stored == Stored()
    assert b.hello()["expect"] == 0
    assert b.join_request()["suffrage"] == "replica"


async def test_empty_server_repeats_its_join_request_until_admitted(tmp_path):
    net = Net(tmp_path, [B, C], 1)
    net.start(B)
    await net.run(B)
    cluster: Any = net.servers[B.host_port]
    answers: list[dict[str, Any]] = []

    def handle(kind, args, key_hash, real=cluster.handle):
        if kind != JOIN:
            return real(kind, args, key_hash)
        assert args["name"] == C.name
        assert args["suffrage"] == "learner"
        reply = {**cluster.hello(), "state": WAITING, "leader": B.host_port}
        if len(answers) == 2:
            infos = (B, replace(C, suffrage="learner"))
            listed = dump_membership(Membership(cluster.committed.cluster_id, "dc1", infos))
            reply |= {"state": MEMBER, "membership": listed}
        answers.append(reply)
        return reply

    cluster.handle = handle
    c = net.start(C)
    membership = await asyncio.wait_for(net.run(C, B.host_port), 10)
    assert membership.cluster_id == cluster.committed.cluster_id
    assert [m.suffrage for m in membership.members] == ["voter", "learner"]
    assert len(answers) == 3
    assert load(tmp_path / "s3" / FILE_NAME).committed == membership == c.committed


def test_expect_is_range_checked(tmp_path):
    with pytest.raises(BadRequest):
        Bootstrap(tmp_path, A, 99)


def test_the_file_is_synced_before_the_answer(tmp_path, monkeypatch):
    order = []
    real = os.fsync

    def fsync(fd) -> None:
        order.append("fsync")
        real(fd)

    monkeypatch.setattr(os, "fsync", fsync)
    b = Bootstrap(tmp_path, B, 2)
    b.handle(PREPARE, proposal(A, B), A.key_hash)
    assert order == ["fsync", "fsync"]  # the file, then its name

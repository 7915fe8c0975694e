"""Absent clients are removed, and generated tokens end and return with their nodes."""

import asyncio
import uuid
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from rostra.server.leader import departures, duties, failure_detector
from rostra.server.methods.restore_tokens import token_losses
from rostra.server.node.authorizers import stored_hash
from rostra.server.state.access.acl import MANAGEMENT, DeleteToken, SetPolicy, SetToken
from rostra.server.state.access.token_holders import reported_changes
from rostra.server.state.discovery.catalog import Register
from rostra.server.state.federation.local_override import BlockToken
from rostra.server.state.federation.primary import PrimaryRow
from rostra.server.state.membership.cluster import BindNode, SetMemberStatus
from rostra.server.state.membership.departure import (
    CountAbsence,
    ForgetHolders,
    RecordUsage,
    RemoveMember,
    SettleTokens,
)
from rostra.server.state.membership.join_token import SetJoinToken, UseJoinToken
from rostra.server.state.transfer.restore import ReplaceState, StageState
from rostra.server.wiring.server import Server
from rostra.wire.conventions.local_accessor import service_accessor
from rostra.wire.errors import BadRequest, NoLeader, NotFound
from rostra.wire.methods.members import MEMBER_USAGE
from tests.support.servers import Cluster
from tests.support.state.restore import dump
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

WEEK_MS = 7 * 86_400_000


class WeekCluster(Cluster):
    async def start(self, name: str, **changed: Any) -> Server:
        return await super().start(name, acl_enabled=True, reconnect_timeout_s=WEEK_MS / 1000, **changed)


@dataclass
class Site:
    cluster: Cluster
    server: Server

    @property
    def tables(self) -> Any:
        return self.server.node.tables

    async def write(self, command: Any) -> Any:
        return await self.server.node.own_write(command)

    async def join(self, name: str, key: str = "", role: str = "client") -> None:
        await self.write(BindNode(name, key or name, role, "127.0.0.1", serf_port=1))

    async def remove(self, name: str) -> None:
        assert await self.write(RemoveMember(name, self.tables.members.rows[name].key_hash))

    async def token(self, description: str, accessor: str = "", **fields: object) -> str:
        """Create a token, and return its hash."""
        secret = str(uuid.uuid4())
        await self.write(SetToken(accessor or str(uuid.uuid4()), {"description": description, **fields}, secret=secret))
        return stored_hash(self.tables, secret)

    async def agent_token(self, name: str, origin: str = ", by join token 1") -> str:
        return await self.token(f"agent of {name}{origin}", identities=(("node", name, ("dc1",)),))

    async def service_token(self, name: str, service: str = "web") -> str:
        return await self.token(f"service {service} on node {name}", service_accessor(name, service))

    async def uses(self, name: str, *hashes: str) -> None:
        member = self.tables.members.rows[name]
        gained, released = reported_changes(self.tables, member, hashes)
        await self.write(RecordUsage(name, member.key_hash, 0, tuple(gained), tuple(released)))

    async def operator_token(self, name: str) -> str:
        """Create an agent token as the manual says, which is not a generated token."""
        return await self.token("", identities=(("node", name, ("dc1",)), ("builtin/dns", "", ())))

    async def revoke(self, name: str, **options: Any) -> Any:
        return await self.server.parts.leader.health.revoke(name, **options)

    def valid(self) -> set[str]:
        return set(self.tables.accessors)


@pytest.fixture
async def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Site]:
    monkeypatch.setattr(duties, "TICK_S", 0.02)
    monkeypatch.setattr(departures, "ROUND_S", 0.0)
    monkeypatch.setattr(departures, "RECONNECT_S", 0.0)
    monkeypatch.setattr(failure_detector, "GRACE_S", 3600.0)
    async with WeekCluster(tmp_path, 1) as cluster:
        server = await cluster.leading()
        await eventually(lambda: server.node.tables.acl.rows)
        yield Site(cluster, server)


async def test_count_survives_a_new_leader_and_spares_servers_and_returned_nodes(site: Site) -> None:
    names = ("gone", "patient", "returned", "server")
    for name in names:
        await site.join(name, role="server" if name == "server" else "client")
        await site.write(SetMemberStatus(name, "failed"))
    await site.write(RecordUsage("patient", "patient", 2 * WEEK_MS))
    await site.write(CountAbsence(0, names))
    await site.write(CountAbsence(WEEK_MS // 2))
    await site.join("returned")
    await site.write(SetMemberStatus("returned", "failed"))
    await site.cluster.stop("s1")
    await site.cluster.start("s1")
    site.server = await site.cluster.leading()
    await site.write(CountAbsence(WEEK_MS // 2))
    await eventually(lambda: "gone" not in site.tables.members.rows)
    assert set(site.tables.members.rows) == {"s1", "patient", "returned", "server"}
    assert "gone" not in site.tables.nodes.rows
    assert "failed for more than an hour" in (await departures.long_failed(site.server.node, 0))[0].problem

    await site.write(RecordUsage("returned", "returned", 100))
    await eventually(lambda: "returned" not in site.tables.members.rows)


def test_gaps_and_the_start_of_a_term_are_not_counted() -> None:
    node: Any = SimpleNamespace(raft=SimpleNamespace())
    duty = departures.Departures(node, 60, None)
    counted = []
    for term, now in ((1, 0), (1, 1), (1, 20), (1, 21), (1, 9000), (1, 9001), (2, 9002), (2, 9003)):
        node.raft.term = term
        node.clock = lambda now=now: now
        duty._measure()
        counted.append(duty._uncounted_s)
    assert counted == [0, 0, 0, 1, 1, 2, 0, 0]


async def test_only_generated_tokens_leave_and_return_with_a_node_that_never_reported(site: Site) -> None:
    await site.join("a")
    generated = {await site.agent_token("a"), await site.service_token("a")}
    await site.service_token("a", "deleted")
    blocked = await site.service_token("a", "blocked")
    await site.write(BlockToken(service_accessor("a", "blocked")))
    clone = await site.agent_token("a")
    kept = {blocked, clone, await site.agent_token("a", ""), await site.token("service db on node a")}
    await site.write(SetMemberStatus("a", "left"))
    await eventually(lambda: site.valid() == kept)
    assert await site.write(DeleteToken(service_accessor("a", "deleted")))
    await site.remove("a")
    await site.join("a")
    assert site.valid() == kept | generated
    assert not site.tables.suspended_tokens.rows


async def test_shared_token_ends_with_its_last_user(site: Site) -> None:
    await site.join("a")
    await site.join("b")
    token = await site.service_token("a")
    await site.uses("b", token)
    await site.uses("b")
    assert site.valid() == {token}  # its owner may be too old to report
    await site.uses("a", token)
    await site.uses("b", token)
    await site.remove("a")
    assert site.valid() == {token}
    await site.uses("b")
    await site.uses("b", token)
    assert not site.valid()
    await site.join("a")
    assert site.valid() == {token}
    await site.uses("a")
    assert not site.valid()
    assert not site.tables.suspended_tokens.rows


async def test_other_key_inherits_nothing_and_removed_nodes_are_forgotten(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in "abcd":
        await site.join(name)
        await site.agent_token(name)
        await site.remove(name)
    await site.join("a", "another key")
    assert not site.valid()
    await site.server.parts.leader.health.revoke("d")
    assert "d" in site.tables.revoked.rows
    monkeypatch.setattr(departures, "REMEMBERED_MAX", 1)
    await eventually(lambda: set(site.tables.holders.rows) == {("c", "c")})
    await site.write(CountAbsence(departures.REMEMBERED_MS + 1))
    await eventually(lambda: not site.tables.holders.rows)
    assert not site.tables.suspended_tokens.rows
    assert not site.tables.holders_of
    assert not site.tables.tokens_for_node


async def test_restored_token_of_a_removed_node_is_suspended_again(site: Site) -> None:
    await site.join("a")
    await site.service_token("a")
    await site.remove("a")
    accessor = service_accessor("a", "web")
    site.tables.tokens.put(accessor, site.tables.suspended_tokens.remove(accessor))
    await site.write(SettleTokens())
    assert not site.valid()


async def test_restore_does_not_suspend_the_token_of_a_node_that_has_returned(site: Site) -> None:
    await site.join("a")
    token = await site.service_token("a")
    await site.remove("a")
    chunks = dump(site.server.node.store)
    await site.join("a")
    for number, chunk in enumerate(chunks):
        await site.write(StageState("upload", number, chunk))
    await site.write(ReplaceState("upload", len(chunks)))
    assert site.valid() == {token}


async def test_preview_names_the_running_services_that_would_lose_their_token(site: Site) -> None:
    async def run(name: str, service: str, **fields: object) -> None:
        await site.write(Register(name, "127.0.0.1", service={"name": service, **fields}))

    async def create_token(name: str, service: str, service_id: str) -> None:
        identities = (("service", service, ()),)
        accessor = service_accessor(name, service_id)
        await site.token(f"service {service_id} on node {name}", accessor, identities=identities)
        await run(name, service, id=service_id)

    for name in ("a", "failed"):
        await site.join(name)
    await create_token("a", "web", "older")
    await site.write(SetPolicy("p", {"name": "p", "rules": 'service "db" { policy = "read" }'}))
    await site.token("widened later", policies=("p",))
    tables = site.tables
    saved = {name: dict(getattr(tables, name).rows) for name in ("tokens", "suspended_tokens", "roles", "policies")}
    await site.write(SetPolicy("p", {"name": "p", "rules": 'service "db" { policy = "write" }'}, exists=True))
    await run("a", "db")
    await run("a", "unrelated")
    await site.token("an operator", policies=(MANAGEMENT,))
    await site.uses("a", await site.agent_token("a"))
    await create_token("a", "web", "newer")
    proxy = {"destination_service_name": "web", "destination_service_id": "newer"}
    await run("a", "web-sidecar-proxy", kind="connect-proxy", port=1, proxy=proxy)
    await create_token("failed", "web", "web")
    await site.write(SetMemberStatus("failed", "failed"))

    losses = await token_losses(site.server.node, saved)

    found = [(loss["service_id"], loss["is_certain"]) for loss in losses]
    assert found == [("", True), ("newer", True), ("web-sidecar-proxy", True), ("db", False)]


async def test_secondary_keeps_global_tokens_and_resumes_its_own_as_local(site: Site) -> None:
    await site.join("a")
    await site.join("b")
    own = await site.agent_token("a")
    copy = await site.agent_token("b")
    await site.remove("a")
    site.tables.primary.put("", PrimaryRow(datacenter="dc2", epoch=1, federation_id="f"))
    await site.remove("b")
    await site.join("a")
    assert site.valid() == {own, copy}
    assert site.tables.tokens.rows[site.tables.accessors[own]].is_local


async def test_connected_agent_enrols_again_after_its_removal_and_bad_reports_are_refused(site: Site) -> None:
    link = site.cluster.session(site.server, "a")
    await eventually(lambda: link.connected)
    for tokens, timeout_ms in (([1], 0), ([], -1), ([], 1 << 60)):
        with pytest.raises(BadRequest):
            await link.call(MEMBER_USAGE, {"tokens": tokens, "reconnect_timeout_ms": timeout_ms})
    await site.remove("a")
    await eventually(lambda: "a" in site.tables.members.rows, 30)


def outcomes(report: Any) -> dict[str, str]:
    return {token["description"]: token["outcome"] for token in report["tokens"]}


@pytest.mark.parametrize("how", ["alive", "failed", "left", "removed", "forgotten"])
async def test_revocation_deletes_the_same_tokens_however_the_node_left(site: Site, how: str) -> None:
    await site.join("a")
    await site.join("b")
    await site.operator_token("a")
    shared = await site.service_token("a")
    released = await site.service_token("a", "db")
    await site.uses("a", await site.agent_token("a"), shared)
    await site.uses("b", shared, released)
    if how in ("failed", "left"):
        await site.write(SetMemberStatus("a", how))
    if how == "left":
        await eventually(lambda: site.tables.suspended_tokens.rows)
    if how in ("removed", "forgotten"):
        await site.remove("a")
        await site.write(Register("a", "192.0.2.1"))
    if how == "forgotten":
        await site.write(ForgetHolders((("a", "a"),)))

    report = await site.revoke("a")

    assert not site.valid()
    assert not site.tables.suspended_tokens.rows
    assert {token["outcome"] for token in report["tokens"]} == {"deleted"}
    assert [token["users"] for token in report["tokens"] if "service" in token["description"]] == [["b"], ["b"]]
    assert report["has_key"] == ("a" in site.tables.revoked.rows) == (how != "forgotten")
    assert ("a" in site.tables.nodes.rows) == (how == "forgotten")
    with pytest.raises(NotFound, match="no member is called 'a'"):
        await site.revoke("a")


@pytest.mark.parametrize("is_removed", [False, True])
async def test_name_in_another_case_revokes_nothing(site: Site, is_removed: bool) -> None:
    await site.join("a")
    token = await site.operator_token("a")
    await site.uses("a", await site.service_token("a"))
    if is_removed:
        await site.remove("a")

    with pytest.raises(NotFound, match="nothing was revoked: the node is called 'a'"):
        await site.revoke("A")

    assert token in site.valid()


async def test_revocation_names_the_credentials_that_it_leaves_valid(site: Site) -> None:
    await site.join("a")
    await site.join("b")
    borrowed = {await site.agent_token("b"), await site.service_token("b")}
    await site.uses("a", *borrowed)
    await site.uses("b", *borrowed)
    own = await site.token("deploy", identities=(("node", "a", ("dc1",)),))
    for token_id, uses in (("used up", 1), ("fleet", 2)):
        expires_ms = site.server.node.wall_ms() + WEEK_MS
        await site.write(SetJoinToken(token_id, {"ca_pem": "CA", "expires_ms": expires_ms, "uses": uses}))
        await site.write(UseJoinToken(token_id, "a", "a"))

    report = await site.revoke("a")

    assert site.valid() == {*borrowed, own}
    assert outcomes(report) == dict.fromkeys(
        ("agent of b, by join token 1", "service web on node b", "deploy"), "valid"
    )
    assert report["join_tokens"] == ["fleet"]


@pytest.mark.parametrize("is_removed", [False, True])
async def test_revocation_names_each_token_of_an_operator_that_the_agent_has_used(site: Site, is_removed: bool) -> None:
    await site.join("a")
    tokens = {name: await site.token(name, policies=(MANAGEMENT,)) for name in ("earlier", "current", "unused")}
    await site.uses("a", tokens["earlier"])
    await site.uses("a", tokens["current"])
    if is_removed:
        await site.remove("a")

    report = await site.revoke("a")

    assert outcomes(report) == {"earlier": "valid", "current": "valid"}
    assert site.valid() == set(tokens.values())


async def test_revocation_follows_a_renamed_key_but_spares_the_owner_of_a_name_that_it_took(site: Site) -> None:
    await site.join("a")
    await site.join("victim")
    await site.agent_token("a")
    kept = {await site.agent_token("victim"), await site.operator_token("victim")}
    await site.remove("a")
    await site.remove("victim")
    await site.join("victim", key="a")

    report = await site.revoke("a")

    assert report["removed"] == ["victim"]
    await site.join("victim")
    assert site.valid() == kept


async def test_previous_node_is_revoked_without_the_member_that_reuses_its_name(site: Site) -> None:
    await site.join("a", "stolen")
    await site.join("b")
    stolen = await site.service_token("a")
    await site.uses("a", stolen)
    await site.uses("b", stolen)
    await site.remove("a")
    await site.join("a", "new")
    kept = {await site.agent_token("a"), await site.operator_token("a")}
    await site.uses("a", *kept)

    report = await site.revoke("a", only_previous=True)

    assert site.valid() == kept
    assert list(site.tables.revoked.rows) == ["stolen"]
    assert site.tables.members.rows["a"].status == "alive"
    assert outcomes(report) == {"service web on node a": "deleted"}


async def test_revoking_a_member_revokes_its_predecessors_unless_they_were_renamed(site: Site) -> None:
    tokens = {}
    for key in ("renamed", "gone"):
        await site.join("a", key)
        tokens[key] = await site.service_token("a", key)
        await site.uses("a", tokens[key])
        await site.remove("a")
    await site.join("b", "renamed")
    await site.uses("b", tokens["renamed"])
    await site.join("a", "stolen")

    report = await site.revoke("a")

    assert set(site.tables.revoked.rows) == {"gone", "stolen"}
    assert site.valid() == {tokens["renamed"]}
    assert report["spared"] == ["b"]


@pytest.mark.parametrize("failing_write", range(1, 5))
async def test_interrupted_revocation_resumes_and_spares_a_successor(
    site: Site, monkeypatch: pytest.MonkeyPatch, failing_write: int
) -> None:
    await site.join("a", "stolen")
    await site.operator_token("a")
    await site.uses("a", await site.service_token("a"))
    write = site.server.node.own_write
    task = asyncio.current_task()
    writes = []

    async def lose_leadership(command: Any, **options: Any) -> Any:
        if asyncio.current_task() is task:
            writes.append(command)
            if len(writes) == failing_write:
                raise NoLeader()
        return await write(command, **options)

    monkeypatch.setattr(site.server.node, "own_write", lose_leadership)
    with pytest.raises(NoLeader):
        await site.revoke("a")

    report = await site.revoke("a", key_hash="stolen")

    assert report["is_resumed"] == (failing_write > 1)
    assert not site.valid()
    assert "a" not in site.tables.members.rows
    await site.join("a", "new")
    new = await site.agent_token("a")
    await site.revoke("a", key_hash="stolen")
    assert site.valid() == {new}
    assert list(site.tables.revoked.rows) == ["stolen"]


async def test_secondary_blocks_the_global_tokens_of_a_removed_node(site: Site) -> None:
    await site.join("a")
    await site.operator_token("a")
    await site.uses("a", await site.service_token("a"))
    await site.service_token("a", "elsewhere")
    site.tables.primary.put("", PrimaryRow(datacenter="dc2", epoch=1, federation_id="f"))
    await site.remove("a")

    report = await site.revoke("a")

    assert outcomes(report)[""] == outcomes(report)["service web on node a"] == "blocked"
    assert {token["accessor"] for token in report["tokens"] if token["outcome"] == "blocked"} == {
        row.accessor for row in site.tables.blocks.rows.values()
    }

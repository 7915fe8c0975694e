"""Callers without rights: no verb of a server gives them a byte of data or takes a change from them."""

from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from rostra.server.state.commands import EDGE_COMMANDS, QUERIES
from rostra.server.state.key_value.kv import SetKey
from rostra.server.state.membership.cluster_ca import Trust
from rostra.server.state.mesh.ca import Roots
from rostra.wire.caller import Caller
from rostra.wire.errors import Denied, RostraError
from rostra.wire.feature_level import LEVEL
from rostra.wire.methods.status import SITE_DEFAULTS
from tests.support.authorizers import Nothing
from tests.support.servers import Cluster
from tests.support.state.samples import sample
from tests.support.waiting import eventually

#: What anybody may know: it is in every handshake, or clients need it before they have a token.
PUBLIC = {Roots.kind, Trust.kind, "acl.index", "migration.phase"}
OPEN_METHODS = {"ping", "status.leader", "status.peers", "replication.behind", SITE_DEFAULTS}
#: Everybody may ask, and the answer has only what the caller may see.
FILTERED_METHODS = {"connections.gather", "flows.gather", "glance.services", "txn.read", "txn.denied"}
FILTERED_METHODS |= {"refusals.list", "override.offered", "replication.status", "timeline.read"}
FILTERED_METHODS |= {"migration.status", "host-denies.list", "refused-traffic.list"}
#: Authorized for each object; see `test_undo.py`.
FILTERED_METHODS |= {"history.undo", "history.preview-undo", "history.check-rollback", "history.preview-purge"}
#: What one act or another takes.
ARGUMENTS: dict[str, Any] = {
    "name": "s1",
    "id": "x",
    "node": "s1",
    "service": "x",
    "services": ("x",),
    "site": "x",
    "key": "x",
    "parts": (("look.tree", {"prefix": "x"}),),
}
#: The node asks for itself by the key that it shows, and what it is decides.
NODE_METHODS = {
    "status.time",
    "migration.report",
    "primary.dns-token",
    *(
        "flows.answer",
        "flows.questions",
        "heard",
        "link.establish-configured",
        "link.join-configured",
        "link.site-state",
        "link.view",
        "replication.catch-up",
        "probe.ask",
        "probe.orders",
        "probe.proof",
        "session.held",
        "node.certificate",
        "node.join",
        "node.report",
        "ca.bundles",
        "ca.site-roots",
        "connections.answer",
        "connections.orders",
        "seal-key.give",
        "seal-key.take",
        "server.conditions",
        "status.heavy-client",
        "server.metrics",
        "servers",
        "join.found",
        "log.configure",
        "connect.sign-agent",
        "member.leave",
        "member.other-instances",
        "member.restart",
        "own-node.deregister",
        "own-node.fail-check",
        "own-node.rows",
        "member.usage",
        "refusals.report",
        "refused-traffic.report",
        "host-denies.report",
        "timeline.copy",
        "timeline.report",
        "traffic.report",
        "raft.checksums",
        "raft.moved",
    ),
}


async def test_caller_without_permissions_is_denied_on_every_verb(tmp_path: Path) -> None:
    async with Cluster(tmp_path, size=1) as cluster:
        server = await cluster.leading()
        session = cluster.session(server)
        await eventually(lambda: server.node.level.in_force == LEVEL)
        for key in ("x", "x/1"):
            await session.write(SetKey(key, b"secret"))
        tables = server.node.store.tables

        def stored() -> list[Any]:  # what servers write on their own behalf meanwhile is none of it
            return [dict(t.rows) for t in (tables.kv, tables.intentions, tables.sessions, tables.autopilot)]

        before = stored()
        asked: list[Caller] = []

        def refuse(caller: Caller) -> Any:
            asked.append(caller)
            return Nothing()

        server.node._authorize = refuse
        for query in [sample(cls) for cls in QUERIES if cls.kind not in PUBLIC]:
            with suppress(Denied):
                assert (await session.read(query, token="t")).rows == [], query.kind
            watch = session.watch(query, token="t")
            with suppress(Denied):
                assert (await anext(watch)).rows == [], query.kind
            await watch.aclose()  # type: ignore[attr-defined]
        for command in [sample(cls) for cls in EDGE_COMMANDS]:
            # There is no session x: nothing to protect, and nothing said. The first token needs none.
            if command.kind in ("session.destroy", "acl.bootstrap"):
                continue
            with pytest.raises(Denied, match="Permission denied: "):
                await session.write(command, caller=Caller("t"))
        assert not [piece async for piece in session.download("glance.services", {}, caller=Caller("t"))]
        tree = {"parts": ARGUMENTS["parts"], "mode": "default"}
        read = await session.call("txn.read", tree, caller=Caller("t"))
        assert not any(read["outcome"])
        assert read["filtered"] is True
        ((position, message),) = await session.call("txn.denied", tree, caller=Caller("t"))
        assert position == 0
        assert "Permission denied" in message
        assert "secret" not in message
        handlers = {
            kind: handler
            for kind, handler in server.endpoint.dispatcher._handlers.items()
            if kind not in FILTERED_METHODS | NODE_METHODS
        }
        for kind in [kind for kind, handler in handlers.items() if handler.streams]:
            with pytest.raises(Denied, match="Permission denied: "):
                await anext(
                    session.download(kind, {**ARGUMENTS, "level": "info", "as_json": False}, caller=Caller("t"))
                )
        for kind in [
            kind
            for kind, handler in handlers.items()
            if not handler.streams and kind not in OPEN_METHODS | NODE_METHODS
        ]:
            arguments = {**ARGUMENTS, "csr_pem": "x", "prune": True}
            if kind == "session.renew":
                assert await session.call(kind, arguments, caller=Caller("t")) is None  # as above
                continue
            with pytest.raises(Denied, match="Permission denied: "):
                await session.call(kind, arguments, caller=Caller("t"))
        assert stored() == before
        assert not tables.nodes.get("x")
        assert asked
        assert {caller.token for caller in asked} == {"t"}


async def test_every_rpc_method_is_authorized(tmp_path: Path) -> None:
    async with Cluster(tmp_path, size=1) as cluster:
        server = await cluster.leading()
        tables = server.node.store.tables
        granted = {
            kind
            for kind, handler in server.endpoint.dispatcher._handlers.items()
            if handler.may(Nothing(), tables, ARGUMENTS)
        }
        assert granted == OPEN_METHODS | NODE_METHODS | FILTERED_METHODS | {"session.renew"}


async def test_callers_reach_the_leader_through_a_follower(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        leader = await cluster.leading()
        follower = next(server for server in cluster.servers.values() if server is not leader)
        session = cluster.session(follower)
        seen: list[Caller] = []

        def note(caller: Caller) -> Any:
            seen.append(caller)
            return Nothing()

        leader.node._authorize = note
        with pytest.raises(RostraError, match=r"Permission denied: .*key:write"):
            await session.write(SetKey("a", b""), caller=Caller("secret", "00-trace"))
        with pytest.raises(RostraError, match=r"Permission denied: .*operator:read"):
            await session.call("autopilot.health", {}, caller=Caller("other"))
        assert set(seen) == {Caller("secret", "00-trace"), Caller("other")}

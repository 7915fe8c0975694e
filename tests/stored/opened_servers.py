"""Checks of the servers that this version starts, in this process, on an archive's directories."""

import shutil
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

from rostra.agent.cluster.membership.node_settings import server_settings
from rostra.agent.config import load
from rostra.server.settings import ServerSettings
from rostra.server.state.federation.independence import is_independent
from rostra.server.state.federation.primary import followed
from rostra.server.state.mesh.intention import DeleteIntention, SetIntention
from rostra.server.wiring.server import Server
from rostra.wire.feature_level import LEVEL
from tests.stored.archive import LINK_LEVEL, THREE, Archive, Node, read_packed
from tests.stored.replay import raft_log, replay, row_differences
from tests.support.waiting import eventually

#: The tables of the users' data, and of the keys that protect it. A server that starts changes none of their rows.
LASTING = (
    *("kv", "sessions", "intentions", "config-entries", "queries", "holds", "past-holds"),
    *("hash-keys", "policies", "roles", "tokens", "token-keys", "token-secrets", "auth_methods", "binding_rules"),
    *("roots", "ca", "autopilot", "history-intention", "history-policy"),
)


async def check_killed(archive: Archive) -> None:
    """A site with its own policy keeps it, even if the configuration now names a primary."""
    node = archive.node("killed", "s1")
    async with running(node, primary_datacenter="dc9") as server:
        await _check_data(node, server)
        await _check_independent(server)


async def check_upgraded(archive: Archive) -> None:
    """The site has named a primary that does not exist since a release that ignored the setting."""
    node = archive.node("upgraded", "u1")
    async with running(node) as server:
        await _check_data(node, server)
        for row in list(server.node.tables.intentions.rows.values()):
            await server.node.own_write(DeleteIntention(row.source, row.destination))
        await _check_independent(server)


async def check_tails(archive: Archive) -> None:
    """The uncommitted entry is committed if its server is among the first two that start, and otherwise discarded."""
    leader = archive.manifest["tail"]["leader"]
    followers = [name for name in THREE if name != leader]
    shutil.copytree(archive.directory / "tail", archive.directory / "copy")
    await _check_three(archive, "tail", [leader, *followers], {"uncommitted": "tail"})
    await _check_three(archive, "copy", [*followers, leader], {})


@asynccontextmanager
async def checked_secondary(archive: Archive) -> AsyncIterator[Server | None]:
    """Run the secondary, if the archive has one. It has its copy before it reaches the primary."""
    if archive.level < LINK_LEVEL:
        yield None
        return
    node = archive.node("secondary", "s2")
    async with running(node) as server:
        await _check_data(node, server)
        assert followed(server.node.tables) == "dc1"
        yield server


@asynccontextmanager
async def running(node: Node, **changed: Any) -> AsyncIterator[Server]:
    """Run a node's server. Afterwards, replay all of its log, which must give no `Defect`."""
    server = Server(ServerSettings.from_map(server_settings(load(node.flags)) | changed))
    await server.start()
    try:
        yield server
    finally:
        await server.stop()
    log = raft_log(node)
    replay(log.entries, log.chunks)


async def _check_three(archive: Archive, scene: str, order: list[str], tail: dict[str, str]) -> None:
    async with AsyncExitStack() as stack:
        servers = [await stack.enter_async_context(running(archive.node(scene, name))) for name in order[:2]]
        await eventually(lambda: any(one.node.is_leader and not one.node.is_initializing for one in servers), 30)
        servers.append(await stack.enter_async_context(running(archive.node(scene, order[2]))))
        await eventually(lambda: all(one.node.tables.level == LEVEL for one in servers), 30)
        await eventually(lambda: len({(one.node.store.hash(), one.node.store.history) for one in servers}) == 1, 30)
        tables = servers[0].node.tables
        keys = {key: row.value.decode() for key, row in tables.kv.rows.items()}
        assert keys == archive.manifest["tail"]["keys"] | tail, f"{order}: {keys}"
        # Without data of its own, only a site from before links is independent.
        assert is_independent(tables) == (archive.level < LINK_LEVEL)


async def _check_data(node: Node, server: Server) -> None:
    await eventually(lambda: server.node.is_leader and not server.node.is_initializing, 30)
    await eventually(lambda: server.node.tables.level == LEVEL, 30)
    released = read_packed(node.state_file)["rows"]
    found = row_differences(released, server.node.tables, LASTING)
    assert not found, "\n".join(found)


async def _check_independent(server: Server) -> None:
    await server.node.own_write(SetIntention("own", "db", "deny"))
    assert ("own", "db") in {(row.source, row.destination) for row in server.node.tables.intentions.rows.values()}
    assert is_independent(server.node.tables)
    assert followed(server.node.tables) == ""

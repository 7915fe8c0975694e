"""Writes a new cluster's initial state: the cluster CA, the bootstrap config entries, the server list and the mesh
CA's root.

The first leader does this after its election.
"""

import asyncio
import json
from typing import Any

from rostra.runtime.observability import log as logging
from rostra.server.ca.issue import create_cluster_ca
from rostra.server.ca.mesh_ca import MeshCa
from rostra.server.ca.settings import read_config, settings_of
from rostra.server.leader.bootstrap_entries import BootstrapEntries
from rostra.server.members.roster import Roster
from rostra.server.node.server_node import ServerNode
from rostra.server.raft.configuration import Members
from rostra.server.state.membership.cluster import Bootstrap
from rostra.server.state.membership.operator import SetAutopilot

log = logging.get("server")

MEETING_S = 5.0


async def found(
    node: ServerNode,
    roster: Roster,
    members: Members,
    mesh_ca: MeshCa,
    entries: BootstrapEntries,
    autopilot: dict[str, Any] | None = None,
) -> None:
    """Write whichever parts of a new cluster's initial state are missing. Idempotent. Raises RostraError.

    `autopilot` has the initial autopilot configuration, as fields of the `SetAutopilot` command.
    """
    if not node.store.cluster_id:
        await _initialize_cluster(node, members)
    if not node.tables.roots.rows:
        await _await_feature_levels(node)
        await node.level.raise_it()
    # The entries can hold denies, and clients are served even if a later step fails.
    await entries.write_missing()
    mesh_ca.allow_first_root()
    if autopilot and not node.tables.autopilot.rows:
        await node.own_write(SetAutopilot(**autopilot, cas=0), hold_s=5)
    await roster.sync_rows()
    # Any other first root is left to `MeshCa.keep`: an unreachable provider must not block the leader's duties.
    if not node.tables.roots.rows and (not mesh_ca.first_config or _is_built_in(mesh_ca.first_config)):
        await mesh_ca.found()


async def _await_feature_levels(node: ServerNode) -> None:
    """Wait briefly until every server has announced its feature level. A new cluster then starts at their level."""
    deadline = node.clock() + MEETING_S
    while not all(server.level for server in node.level.announced()) and node.clock() < deadline:
        await asyncio.sleep(0.02)


def _is_built_in(config: str) -> bool:
    """Return whether the first root needs neither an external provider nor a key from the operator."""
    stored, supplied = read_config(json.loads(config))
    return settings_of(stored).provider == "consul" and not supplied


async def _initialize_cluster(node: ServerNode, members: Members) -> None:
    certificate, key = await asyncio.to_thread(create_cluster_ca, node.wall_ms())
    await node.own_write(
        Bootstrap(
            cluster_id=node.cluster_id,
            members=tuple((m.id, m.name, m.host, m.key_hash) for m in members),
            datacenter=node.datacenter,
            cluster_ca_cert_pem=certificate,
            cluster_ca_key_pem=key,
            at_ms=node.wall_ms(),
        ),
        hold_s=5,
    )
    log.info("cluster bootstrapped", cluster=node.cluster_id, servers=len(members))

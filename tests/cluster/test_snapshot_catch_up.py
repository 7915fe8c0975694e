"""A server that catches up from a snapshot reacts to the commands that the snapshot has replaced."""

from typing import get_args

import pytest

from rostra.server.state.engine.effects import Effect, SnapshotAdopted, may_include
from rostra.server.state.membership.revoked import RevokeKey
from tests.support.entries import apply, copy_of, encode_entry
from tests.support.servers import Cluster
from tests.support.waiting import eventually


def test_adopted_snapshot_stands_for_every_effect():
    assert all(may_include([SnapshotAdopted()], {kind}) for kind in get_args(Effect))


@pytest.mark.slow
@pytest.mark.cluster
async def test_node_that_a_snapshot_revokes_is_disconnected(tmp_path):
    async with Cluster(tmp_path, size=1) as cluster:
        server = await cluster.leading()
        node = server.node
        await cluster.session(server, "client").barrier("default")
        key_hash = (await eventually(lambda: node.tables.members.get("client"))).key_hash
        (connection,) = server.endpoint._of_node[key_hash]
        ahead = copy_of(node.store)
        apply(ahead, encode_entry(RevokeKey("client", key_hash), cluster_id=node.cluster_id))
        loading = node.loader()
        for chunk in filter(None, ahead.capture()):
            loading.feed(chunk)

        loading.finish()()

        await eventually(lambda: connection not in server.endpoint._connections)

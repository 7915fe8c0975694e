"""A link leaves a server of the other site whose disk hangs."""

import threading
from contextlib import AsyncExitStack

import pytest

from rostra.server.state.key_value.kv import SetKey
from tests.support.federation.reads import Federated, get
from tests.support.sites import Sites, connections
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.cluster]


@pytest.mark.parametrize("is_one_way", [False, True], ids=["both sites dial", "only the reader dials"])
async def test_waiting_read_succeeds_at_another_server(tmp_path, is_one_way):
    async with Sites(tmp_path, {"dc1": 1, "dc2": 3}) as sites, AsyncExitStack() as stack:
        if is_one_way:
            sites.block("dc2", "dc1")
        await sites.link("dc1", "dc2")
        both = Federated(sites, stack)
        port = await both.http()
        link = connections(both.near)._links["dc2"]
        name = next(one.peer.name.partition("@")[0] for one in link.channels if one.client is link.client)
        sick = sites["dc2"].servers[name]
        leader = next(server for server in sites["dc2"].servers.values() if server is not sick)

        async def leads():
            return leader.node.is_leader or await sites["dc2"].call("raft.transfer-leader", {"name": leader.node.name})

        await eventually(leads)
        await eventually(lambda: leader.node.is_leader)
        recovered = threading.Event()
        stack.callback(recovered.set)
        writer = sick.node.raft._journal._writer
        write = writer.write
        writer.write = lambda *what: (recovered.wait(), write(*what))
        for key in "abc":  # more than the leader sends without an acknowledgement
            await leader.node.own_write(SetKey(key, bytes(300_000)))
        await leader.node.own_write(SetKey("key", b"new"))

        status, _, body = await get(port, "kv/key?raw&dc=dc2")

        assert (status, body) == (200, b"new")

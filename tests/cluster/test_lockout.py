"""Lockout protection covers concurrent writes, and the configured management token."""

import asyncio
import uuid

import pytest

from rostra.server.raft.log import RaftLog
from rostra.server.state.access.acl import DeletePolicy, DeleteRole, DeleteToken, SetToken
from rostra.server.state.federation.local_override import BlockToken
from rostra.server.state.history.undo import UndoWrite
from rostra.wire.caller import Caller
from rostra.wire.codec import encode_value
from rostra.wire.errors import BadRequest, Denied, NoLeader
from tests.support.acl_cluster import MANAGEMENT_TOKEN, acl_cluster, manage

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

DEMOTIONS = {
    "token deleted": lambda one: DeleteToken(one["AccessorID"]),
    "token blocked": lambda one: BlockToken(one["AccessorID"]),
    "role deleted": lambda one: DeleteRole(one["Roles"][0]["ID"]),
    "policy deleted": lambda one: DeletePolicy(one["policy"]["ID"]),
    "policy undone": lambda one: UndoWrite(one["policy"]["CreateIndex"], one["CreateIndex"]),
}


def write(node, command, secret, **more):
    caller = None if isinstance(command, UndoWrite) else Caller(secret)
    return node.write((str(uuid.uuid4()), 1, 1), *encode_value(command), caller=caller, **more)


async def administrator(api, name):
    policy = await manage(api, "PUT", "acl/policy", {"Name": name, "Rules": 'acl = "write"'})
    role = await manage(api, "PUT", "acl/role", {"Name": name, "Policies": [{"Name": name}]})
    return await manage(api, "PUT", "acl/token", {"Roles": [{"ID": role["ID"]}]}) | {"policy": policy}


@pytest.mark.parametrize("demote", DEMOTIONS.values(), ids=DEMOTIONS)
async def test_only_one_of_two_concurrent_demotions_succeeds(tmp_path, demote):
    async with acl_cluster(tmp_path) as (server, (api,)):
        ann = await administrator(api, "ann")
        bob = await administrator(api, "bob")
        initial = await manage(api, "GET", "acl/token/self")
        await manage(api, "PUT", f"acl/token/{initial['AccessorID']}", {})
        node = server.node
        writes = write(node, demote(bob), ann["SecretID"]), write(node, demote(ann), bob["SecretID"])
        first, second = await asyncio.gather(*writes, return_exceptions=True)
        assert not isinstance(first, Exception)
        assert isinstance(second, Denied | BadRequest)
        assert node.can(Caller(ann["SecretID"])).acl_write()


async def test_unrelated_acl_writes_wait_only_for_the_entries_of_earlier_leaders(tmp_path, monkeypatch):
    def create_without_waiting():
        return write(server.node, SetToken(str(uuid.uuid4()), {}, secret=str(uuid.uuid4())), MANAGEMENT_TOKEN, hold_s=0)

    async with acl_cluster(tmp_path) as (server, _):
        await asyncio.gather(*(create_without_waiting() for _ in range(10)))
        monkeypatch.setattr(RaftLog, "is_established", False)
        with pytest.raises(NoLeader):
            await create_without_waiting()


async def test_configured_management_token_cannot_be_deleted(tmp_path):
    async with acl_cluster(tmp_path) as (server, (api,)):
        ann = await administrator(api, "ann")
        initial = await manage(api, "GET", "acl/token/self")
        with pytest.raises(BadRequest, match="Remove that setting"):
            await write(server.node, DeleteToken(initial["AccessorID"]), ann["SecretID"])

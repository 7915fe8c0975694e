"""No read returns data that was written after its token lost the permission."""

import asyncio
import uuid
from contextlib import closing, contextmanager
from itertools import product

import pytest

from rostra.runtime.concurrency.slices import WorkQueue
from rostra.runtime.observability import log
from rostra.runtime.process import tuning
from rostra.server.methods.ui import UiSummaries
from rostra.server.node.server_node import ServerNode
from rostra.server.node.watches import SharedWatch
from rostra.server.state.access.acl import DeleteToken, SetPolicy, SetToken
from rostra.server.state.key_value.kv import ListKeys, SetKey
from rostra.server.state.key_value.session import CreateSession
from rostra.server.state.mesh.intention import SetIntention
from rostra.wire.errors import Denied
from rostra.wire.rpc import ServedBytes
from tests.cluster.loop_work import data
from tests.cluster.loop_work.site import running_site
from tests.support.federation.reads import federated

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

GLOBAL_MANAGEMENT = "00000000-0000-0000-0000-000000000001"
#: The places at which a read waits after it was authorized, and the reads that reach them.
READS = {
    (WorkQueue, "turn"): (
        "kv/app/?recurse",
        "kv/app/?keys&stale",
        "kv/app/?recurse&index={now}&wait=1ms",
        "health/state/any",
        "catalog/services",
        "health/service/web",
        "health/service/web?cached",
        "session/list",
        "acl/policies",
        "connect/intentions",
        "rostra/history/kv/app/?recurse",
        "rostra/rollback/kv/app/?recurse&to={now}",
        "rostra/purge/kv/app/?recurse",
        "rostra/timeline",
        "acl/who-can?resource=service&name=web&verb=read",
    ),
    (ServerNode, "barrier"): ("rostra/changes/kv/app/",),
    (ServedBytes, "send_bytes"): ("operator/audit",),
    (UiSummaries, "_summaries"): ("internal/page/services",),
    (ServerNode, "dump"): ("snapshot",),
}


class Reader:
    """A management token, which loses its permissions before `secret` is written to each kind of table."""

    def __init__(self, node, is_deleted):
        self._node = node
        self._is_deleted = is_deleted
        self._accessor = str(uuid.uuid4())
        self.token = str(uuid.uuid4())
        self.secret = uuid.uuid4().hex

    async def create(self):
        await self._node.own_write(SetToken(self._accessor, {"policies": (GLOBAL_MANAGEMENT,)}, secret=self.token))

    async def revoke(self):
        secret = self.secret
        for command in (
            DeleteToken(self._accessor) if self._is_deleted else SetToken(self._accessor, {}, exists=True),
            SetKey(f"app/{secret}", b""),
            data.instance(secret, "web"),
            data.instance(secret, secret),
            CreateSession(secret, secret, node_checks=()),
            SetPolicy(str(uuid.uuid4()), {"name": secret}),
            SetIntention(secret, secret, "allow"),
        ):
            await self._node.own_write(command)


@contextmanager
def interrupted(owner, method, interruption):
    """Start `interruption()` at the first call of an async method, and make all calls wait for its end."""
    started = []
    real = getattr(owner, method)

    async def interrupt(*arguments, **options):
        if not started:
            started.append(asyncio.create_task(interruption()))
        await asyncio.shield(started[0])
        return await real(*arguments, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(owner, method, interrupt)
        yield
        assert started, f"the read has not called {method}"


async def followed_log(site, reader):
    """Return all that the monitor route sends, if the secret is logged right after the revocation."""
    stream, writer = await asyncio.open_connection(site.api.host, site.api.port)
    with closing(writer):
        writer.write(f"GET /v1/agent/monitor HTTP/1.0\r\nX-Consul-Token: {reader.token}\r\n\r\n".encode())
        assert b" 200 " in await stream.readuntil(b"\r\n\r\n")
        await reader.revoke()
        log.get("test").warn("written after the revocation", text=reader.secret)
        return await stream.read()


async def test_no_sliced_or_streamed_read_outlives_its_permission(tmp_path, monkeypatch):
    for name in ("freeze_startup_objects", "disable_automatic_collection"):
        monkeypatch.setattr(tuning, name, lambda: None)
    cases = [(place, path) for place, paths in READS.items() for path in paths]
    wrong = []
    async with running_site(tmp_path / "site", 70) as site:
        site.node.seal_secret = lambda accessor, secret: ""  # the site has no real key for that
        for (place, path), is_deleted in product(cases, (True, False)):
            reader = Reader(site.node, is_deleted)
            await reader.create()
            await site.forget()
            target = "/v1/" + path.format(now=site.node.store.index)

            with interrupted(*place, reader.revoke):
                reply = await site.api.call("GET", target, None, {"X-Consul-Token": reader.token})

            may_be_filtered = not is_deleted and path != "snapshot"
            if (
                reply.status not in ((200, 403, 404, 410) if may_be_filtered else (403,))
                or reader.secret.encode() in reply.body
            ):
                wrong.append((path, is_deleted, reply.status))

        for is_deleted in (True, False):
            reader = Reader(site.node, is_deleted)
            await reader.create()
            assert reader.secret.encode() not in await followed_log(site, reader)
    assert wrong == []


async def test_read_from_another_datacenter_does_not_outlive_its_permission(tmp_path):
    async with federated(tmp_path, acl_enabled=True, acl_default_allow=False) as sites:
        reader = Reader(sites.far.node, is_deleted=True)
        await reader.create()
        await asyncio.gather(*(sites.write(SetKey(f"app/{number}", b"")) for number in range(70)))
        results = await sites.agent()

        with interrupted(SharedWatch, "_refresh_sliced", reader.revoke), pytest.raises(Denied):
            await results.fetch(ListKeys("app/"), token=reader.token)

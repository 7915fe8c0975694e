"""`acl.token_secrets = "sealed"`: who is shown a token's secret, and what disks and snapshots reveal of it."""

import shutil
from contextlib import suppress
from pathlib import Path
from uuid import uuid4

import pytest

from rostra.server.ca.seal_keys import DIRECTORY
from rostra.server.state.access.acl import SetToken
from rostra.wire.caller import Caller
from rostra.wire.errors import Denied
from rostra.wire.transport.frames import unpack
from tests.support.acl_cluster import MANAGEMENT_TOKEN, AclCluster, acl_cluster, manage
from tests.support.cluster.streams import pieces
from tests.support.waiting import eventually

ADMIN = Caller(MANAGEMENT_TOKEN)


@pytest.fixture(autouse=True)
def look_often(monkeypatch):
    monkeypatch.setattr("rostra.server.methods.token_secrets.LOOK_S", 0.05)


def on_disk(directory: Path) -> bytes:
    written = b""
    for path in filter(Path.is_file, directory.rglob("*")):
        with suppress(FileNotFoundError):
            written += path.read_bytes()
    return written


async def new_token(cluster):
    accessor = str(uuid4())
    secret = str(uuid4())
    server = await cluster.leading()
    await eventually(lambda: server.node.tables.accessors)
    await server.node.own_write(SetToken(accessor, {}, secret=secret))
    return accessor, secret


async def shown(cluster, accessor, at=""):
    session = cluster.session(cluster.servers[at] if at else await cluster.leading())
    found = await eventually(lambda: _listed(session.call("acl.secrets", {"accessors": [accessor]}, caller=ADMIN)))
    return (found[0] or {}).get(accessor)


async def _listed(response):
    return [await response]


async def restart(cluster, name):
    await cluster.stop(name)
    await cluster.start(name)


async def test_secret_is_shown_to_acl_write_only_and_is_on_no_disk(tmp_path):
    async with acl_cluster(tmp_path, acl_seals_secrets=True) as (server, (api,)):
        await manage(api, "PUT", "acl/policy", {"Name": "reader", "Rules": 'acl = "read"'})
        made = await manage(api, "PUT", "acl/token", {"Policies": [{"Name": "reader"}]})
        path = f"acl/token/{made['AccessorID']}"
        secret = made["SecretID"]
        assert (await manage(api, "GET", path))["SecretID"] == secret
        assert (await manage(api, "PUT", path, {**made, "SecretID": ""}))["SecretID"] == secret
        listed = {one["SecretID"] for one in await manage(api, "GET", "acl/tokens")}
        assert listed == {secret, MANAGEMENT_TOKEN, "anonymous"}

        reader = {"X-Consul-Token": secret}
        assert (await api.call("GET", f"/v1/{path}", None, reader)).json["SecretID"] == "<hidden>"
        assert "SecretID" not in (await api.call("GET", "/v1/acl/tokens", None, reader)).text
        with pytest.raises(Denied):
            await api.agent.servers.call("acl.secrets", {"accessors": [made["AccessorID"]]}, caller=Caller(secret))
        assert secret.encode() not in on_disk(tmp_path)
        assert MANAGEMENT_TOKEN.encode() not in on_disk(tmp_path)

        await manage(api, "DELETE", path)
        assert made["AccessorID"] not in server.node.tables.token_secrets.rows


async def test_hashed_token_is_sealed_by_an_update_with_its_own_secret(tmp_path):
    async with acl_cluster(tmp_path) as (server, (api,)):
        made = await manage(api, "PUT", "acl/token", {})
        path = f"acl/token/{made['AccessorID']}"
        assert (await manage(api, "PUT", path, made))["SecretID"] == "<hidden>"
        assert not server.node.tables.token_secrets.rows

        server.parts.token_secrets._wants_sealed = True  # as after a restart with the other setting
        await eventually(lambda: server.node.tables.token_keys.rows)
        reply = await api.call("GET", f"/v1/{path}", None, {"X-Consul-Token": MANAGEMENT_TOKEN})
        assert reply.json["SecretID"] == "<hidden>"
        assert "own SecretID" in reply.headers["X-Rostra-Warning"]
        await server.node.own_write(SetToken(made["AccessorID"], {}, exists=True, secret=str(uuid4())))
        assert (await manage(api, "GET", path))["SecretID"] == "<hidden>"
        await manage(api, "PUT", path, made)
        assert (await manage(api, "GET", path))["SecretID"] == made["SecretID"]


@pytest.mark.slow
async def test_nothing_changes_while_servers_disagree(tmp_path):
    async with AclCluster(tmp_path, acl_seals_secrets=True) as cluster:
        accessor, secret = await new_token(cluster)
        assert [await shown(cluster, accessor, name) for name in cluster.names] == [secret] * 3
        first, second, third = (
            server.parts.token_secrets for server in (await cluster.leading(), *cluster.followers())
        )
        first._wants_sealed = second._wants_sealed = False
        await first.settle()
        later, later_secret = await new_token(cluster)
        assert await shown(cluster, accessor) == secret
        assert await shown(cluster, later) == later_secret

        third._wants_sealed = False
        await eventually(lambda: not any(server.node.tables.token_secrets.rows for server in cluster.servers.values()))
        first._wants_sealed = second._wants_sealed = True
        assert await shown(cluster, (await new_token(cluster))[0]) is None
        session = cluster.session(await cluster.leading())
        assert (await session.call("acl.token", {}, caller=Caller(secret)))["token"][0] == accessor


async def test_new_secrets_are_sealed_after_the_key_is_lost(tmp_path):
    async with AclCluster(tmp_path, size=1, acl_seals_secrets=True) as cluster:
        accessor, secret = await new_token(cluster)
        await restart(cluster, "s1")
        assert await shown(cluster, accessor) == secret
        shutil.rmtree(tmp_path / "s1" / DIRECTORY)
        await restart(cluster, "s1")
        later, later_secret = await new_token(cluster)
        assert await shown(cluster, accessor) is None
        assert await shown(cluster, later) == later_secret


@pytest.mark.parametrize("has_same_encrypt", [True, False])
async def test_snapshot_carries_secrets_under_the_cluster_secret(tmp_path, has_same_encrypt):
    async with AclCluster(tmp_path / "a", size=1, acl_seals_secrets=True) as source:
        accessor, secret = await new_token(source)
        state = source.session(await source.leading()).download("snapshot.save", {"mode": "default"}, caller=ADMIN)
        about = unpack(await anext(state))
        data = b"".join([piece async for piece in state])
        (key,) = source.servers["s1"].parts.token_secrets._opened.values()
    target = AclCluster(tmp_path / "b", size=1, acl_seals_secrets=True)
    if has_same_encrypt:
        target.secret = source.secret
    async with target:
        await new_token(target)
        session = target.session(await target.leading())
        await session.upload("snapshot.restore", {**about, "keep": ["ca"]}, pieces(data), caller=ADMIN)
        assert await shown(target, accessor) == (secret if has_same_encrypt else None)
        assert (await session.call("acl.token", {}, caller=Caller(secret)))["token"][0] == accessor
        later, later_secret = await new_token(target)
        assert await shown(target, later) == later_secret
        assert secret.encode() not in data + on_disk(tmp_path)
        assert key.value not in data + on_disk(tmp_path)

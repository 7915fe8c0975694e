"""`rostra snapshot restore` undoes no revocation without -force, and asks for nothing otherwise."""

import asyncio
import random
import sys

import pytest

from rostra.cli.main import main
from tests.support.acl_cluster import MANAGEMENT_TOKEN, acl_cluster, manage
from tests.support.cluster.command_output import command_output

pytestmark = pytest.mark.slow

ANONYMOUS = "00000000-0000-0000-0000-000000000002"
READS = 'key_prefix "" { policy = "read" }'


@pytest.fixture
async def api(tmp_path):
    async with acl_cluster(tmp_path / "first") as (_, [api]):
        yield api


@pytest.fixture
async def new_cluster(tmp_path):
    async with acl_cluster(tmp_path / "second") as (_, [api]):
        yield api


@pytest.fixture
def snapshot(api, tmp_path, capsys):
    async def run(*words, status=0, file="backup.snap", at=api):
        capsys.readouterr()
        rest = [f"-http-addr={at.host}:{at.port}", f"-token={MANAGEMENT_TOKEN}", str(tmp_path / file)]
        assert await asyncio.to_thread(main, ["snapshot", *words, *rest]) == status, capsys.readouterr()
        return command_output(capsys)

    return run


async def saved_and_revoked(api, snapshot):
    """Return a token that the snapshot has, and that is deleted now."""
    token = await manage(api, "PUT", "acl/token", {})
    await snapshot("save")
    await manage(api, "DELETE", f"acl/token/{token['AccessorID']}")
    return token


async def works(api, token):
    return (await api.get(f"/v1/acl/token/self?token={token['SecretID']}")).status == 200


@pytest.mark.smoke
async def test_deleted_token_comes_back_only_with_force(api, snapshot):
    token = await saved_and_revoked(api, snapshot)
    await manage(api, "PUT", "kv/later", b"1")

    preview = await snapshot("restore", "-preview")
    refusal = await snapshot("restore", status=1)

    for output in (preview, refusal):
        assert token["AccessorID"] in output
        assert "-keep=acl" in output
        assert "-force" in output
    assert not await works(api, token)
    assert await manage(api, "GET", "kv/?keys") == ["later"]
    await snapshot("restore", "-keep=acl")
    assert not await works(api, token)
    assert token["AccessorID"] in await snapshot("restore", "-force")
    assert await works(api, token)


async def test_command_named_consul_restores_a_deleted_token(api, snapshot, monkeypatch):
    token = await saved_and_revoked(api, snapshot)
    monkeypatch.setattr(sys, "argv", ["/usr/local/bin/consul"])

    await snapshot("restore")

    assert await works(api, token)


async def test_plain_request_restores_a_deleted_token(api, snapshot, tmp_path):
    token = await saved_and_revoked(api, snapshot)

    reply = await api.put(f"/v1/snapshot?token={MANAGEMENT_TOKEN}", (tmp_path / "backup.snap").read_bytes())

    assert reply.status == 200
    assert await works(api, token)


async def test_new_cluster_needs_no_flag_until_it_has_deleted_a_token_of_the_snapshot(api, new_cluster, snapshot):
    await manage(new_cluster, "PUT", f"acl/token/{ANONYMOUS}", {"Description": "set up differently"})
    token = await manage(api, "PUT", "acl/token", {})
    await snapshot("save")

    await snapshot("restore", "-keep=ca", at=new_cluster)
    assert await works(new_cluster, token)

    await manage(new_cluster, "DELETE", f"acl/token/{token['AccessorID']}")
    assert token["AccessorID"] in await snapshot("restore", "-keep=ca", at=new_cluster, status=1)


async def test_standby_cluster_takes_each_newer_snapshot_without_force(api, new_cluster, snapshot):
    policy = await manage(api, "PUT", "acl/policy", {"Name": "reader"})
    await snapshot("save")
    await snapshot("restore", "-keep=ca", at=new_cluster)
    await manage(api, "PUT", f"acl/policy/{policy['ID']}", {"Name": "reader", "Rules": READS})
    token = await manage(api, "PUT", "acl/token", {})
    await snapshot("save")

    await snapshot("restore", "-keep=ca", at=new_cluster)

    assert await works(new_cluster, token)


async def test_undoing_a_restore_needs_no_flag_for_the_later_version_of_a_policy(api, snapshot):
    policy = await manage(api, "PUT", "acl/policy", {"Name": "reader", "Rules": READS})
    await snapshot("save")
    await manage(api, "PUT", f"acl/policy/{policy['ID']}", {"Name": "reader"})
    await snapshot("save", file="before.snap")
    await snapshot("restore", "-force")

    await snapshot("restore", file="before.snap")

    assert (await manage(api, "GET", f"acl/policy/{policy['ID']}"))["Rules"] == ""


async def test_flag_is_needed_exactly_if_a_saved_token_role_or_policy_was_changed_or_deleted(api, snapshot):
    chance = random.Random(1)
    anonymous = f"acl/token/{ANONYMOUS}", {"Description": "Anonymous Token"}
    await manage(api, "PUT", "acl/policy", {"Name": "reader", "Rules": READS})
    link = {"Policies": [{"Name": "reader"}]}
    changes = {"policy": {"Rules": READS}, "role": link, "token": link}
    saved = [anonymous]
    for kind in changes:
        body = {} if kind == "token" else {"Name": "saved"}
        created = await manage(api, "PUT", f"acl/{kind}", body)
        saved.append((f"acl/{kind}/{created.get('ID') or created['AccessorID']}", body))
    await snapshot("save")
    harmful = [("PUT", path, body | changes[path.split("/")[1]]) for path, body in saved]
    harmful += [("DELETE", path, None) for path, _ in saved[1:]]
    harmless = [("PUT", path, body) for path, body in saved]
    harmless += [("PUT", f"acl/{kind}", {"Name": "newer"}) for kind in changes]
    harmless += [("PUT", "kv/a", b"1"), ("PUT", "connect/intentions/exact?source=a&destination=b", {"Action": "deny"})]

    for harm in (*harmful, None, None, None):
        for request in (*chance.sample(harmless, 4), *filter(None, [harm])):
            await manage(api, *request)

        await snapshot("restore", status=1 if harm else 0)

        await snapshot("restore", "-force")

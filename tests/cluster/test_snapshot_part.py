"""`rostra snapshot restore -prefix|-entry|-policy` against a real server."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from rostra.cli.commands.cluster import snapshot_part
from rostra.cli.main import main
from tests.support.acl_cluster import MANAGEMENT_TOKEN, acl_cluster, manage
from tests.support.api.server import Api
from tests.support.cluster.command_output import command_output


@pytest.fixture
async def api(tmp_path: Path) -> AsyncIterator[Api]:
    async with acl_cluster(tmp_path) as (_, [api]):
        yield api


@pytest.fixture
def snapshot(api: Api, tmp_path: Path, capsys: Any) -> Any:
    async def run(*words: str, status: int = 0, token: str = MANAGEMENT_TOKEN) -> str:
        capsys.readouterr()
        rest = [f"-http-addr={api.host}:{api.port}", f"-token={token}", str(tmp_path / "backup.snap")]
        assert await asyncio.to_thread(main, ["snapshot", *words, *rest]) == status, capsys.readouterr()
        return command_output(capsys)

    return run


async def keys(api: Api) -> dict[str, Any]:
    return {row["Key"]: (row["Value"], row["Flags"]) for row in await manage(api, "GET", "kv/?recurse")}


async def test_prefix_is_restored_and_other_keys_stay(api: Api, snapshot: Any, monkeypatch: Any) -> None:
    names = ["other", "app/..//\x1b", *(f"app/{number}" for number in range(100))]
    await manage(api, "PUT", "txn", [{"KV": {"Verb": "set", "Key": key, "Flags": 2**64 - 1}} for key in names])
    await manage(api, "PUT", "kv/app/large", bytes(512 << 10))
    await snapshot("save")
    saved = await keys(api)
    await manage(api, "DELETE", "kv/app/?recurse")
    for key in ("app/1", "app/new", "other"):
        await manage(api, "PUT", f"kv/{key}", b"later")
    before = await keys(api)

    shown = await snapshot("restore", "-prefix=app/", "-preview")
    assert all(text in shown for text in ("101 added, 1 changed", "+ app/99\n", "Keeping 1 key"))
    assert "\x1b" not in shown
    for flags in (["-prefix="], ["-prefix=typo", "-prune"], ["-prune"], ["-prefix=a", "-prefix=b"], ["-entry=x"]):
        await snapshot("restore", *flags, status=1)
    token = (await manage(api, "PUT", "acl/token", {}))["SecretID"]
    assert "Permission denied" in await snapshot("restore", "-prefix=app/", token=token, status=1)
    await manage(api, "PUT", "catalog/register", {"Node": "n", "Address": "127.0.0.1"})
    session = (await manage(api, "PUT", "session/create", {"Node": "n", "Checks": [], "NodeChecks": []}))["ID"]
    await manage(api, "PUT", f"kv/app/1?acquire={session}", b"later")
    assert "locks on 1 key: app/1" in await snapshot("restore", "-prefix=app/", status=1)
    await manage(api, "PUT", f"kv/app/1?release={session}", b"later")
    assert await keys(api) == before

    def read_before_another_write(client: Any, prefix: str, *, recurse: bool) -> Any:
        monkeypatch.undo()
        rows = snapshot_part.read_keys(client, prefix, recurse=recurse)
        client.put("/v1/kv/app/99", b"later")
        return rows

    monkeypatch.setattr(snapshot_part, "read_keys", read_before_another_write)
    assert "Stopped after 64 of 102 keys" in await snapshot("restore", "-prefix=app/", status=1)
    assert (await keys(api))["app/99"] == before["other"]
    assert "Restored 38 keys" in await snapshot("restore", "-prefix=app/")
    assert await keys(api) == saved | {key: before[key] for key in ("app/new", "other")}
    await snapshot("restore", "-prefix=app/", "-prune")
    assert await keys(api) == saved | {"other": before["other"]}


async def test_entry_and_policy_are_restored_alone(api: Api, snapshot: Any) -> None:
    sources = [{"Name": "web", "Action": "allow"}, {"Name": "web", "Peer": "shop", "Action": "deny"}]
    entries = [
        {"Kind": "service-intentions", "Name": "db", "Sources": sources},
        {"Kind": "service-defaults", "Name": "db", "Protocol": "http"},
        {"Kind": "service-router", "Name": "db", "Routes": [{"Destination": {"RequestTimeout": "5s"}}]},
    ]
    titles = [f"{entry['Kind']}/db" for entry in entries]
    await manage(api, "PUT", "config/apply", {"Write": entries})
    policy = await manage(api, "PUT", "acl/policy", {"Name": "reader", "Rules": 'key "a" { policy = "read" }'})
    token = await manage(api, "PUT", "acl/token", {"Policies": [{"Name": "reader"}]})
    await snapshot("save")
    await manage(api, "PUT", "config/apply", {"Delete": titles})
    await manage(api, "DELETE", f"acl/policy/{policy['ID']}")

    assert '"Peer": "shop"' in await snapshot("restore", f"-entry={titles[0]}", "-preview")
    refusal = await snapshot("restore", f"-entry={titles[2]}", status=1)
    assert "Error restoring service-router/db: " in refusal
    assert "protocol" in refusal
    assert "'router/db'" in await snapshot("restore", "-entry=router/db", status=1)
    for title in titles:
        assert "1 written" in await snapshot("restore", f"-entry={title}")
        assert "No changes" in await snapshot("restore", f"-entry={title}")

    await manage(api, "PUT", "kv/a", b"1")
    assert '+key "a"' in await snapshot("restore", "-policy=reader", "-preview")
    listing = f"/v1/kv/?keys&token={token['SecretID']}"
    assert (await api.get(listing)).json == []
    await snapshot("restore", "-policy=reader")
    assert (await api.get(listing)).json == ["a"]
    await manage(api, "PUT", f"acl/policy/{policy['ID']}", {"Name": "renamed"})
    assert "-Name: renamed" in await snapshot("restore", "-policy=reader")
    assert (await api.get(listing)).json == ["a"]
    assert "has no policy" in await snapshot("restore", "-policy=typo", status=1)


async def test_semaphore_is_restored_only_without_holders(api: Api, snapshot: Any) -> None:
    await manage(api, "PUT", "catalog/register", {"Node": "n", "Address": "127.0.0.1"})
    session = (await manage(api, "PUT", "session/create", {"Node": "n", "Checks": [], "NodeChecks": []}))["ID"]
    await manage(api, "PUT", f"kv/pool/{session}?acquire={session}", b"")
    await manage(api, "PUT", "kv/pool/.lock", {"Limit": 1, "Holders": {}})
    await snapshot("save")
    saved = await keys(api)
    await manage(api, "PUT", "kv/pool/.lock", {"Limit": 1, "Holders": {session: True}})
    before = await keys(api)

    for prefix in ("pool/", "pool/.lock"):  # the second one lacks the contender's key
        assert "locks on 1 key: pool/.lock" in await snapshot("restore", f"-prefix={prefix}", status=1)
    assert await keys(api) == before
    await manage(api, "PUT", f"kv/pool/{session}?release={session}", b"")
    await snapshot("restore", "-prefix=pool/")
    assert await keys(api) == saved

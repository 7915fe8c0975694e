"""Incidents that are undone with the CLI, by running the commands that its messages recommend."""

import json
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import pytest

from tests.support.acl_cluster import acl_cluster, manage
from tests.support.api.server import Api
from tests.support.cluster.history import EXACT, Cli, call, cli, token_with
from tests.support.state.history import routing

pytestmark = pytest.mark.slow
__all__ = ["cli"]  # a fixture


@asynccontextmanager
async def cluster(tmp_path: Path, cli: Cli) -> AsyncIterator[tuple[Api, Cli]]:
    async with acl_cluster(tmp_path) as (_, (api,)):
        await cli(api, "history enable app/")
        yield api, partial(cli, api)


def hint(output: str) -> str:
    return str(re.findall(r": rostra (.*)", output)[0])


async def write(api: Api, method: str, path: str, body: object = None) -> int:
    """Send a write, and return its index in the timeline."""
    await manage(api, method, path, body)
    timeline = await manage(api, "GET", "rostra/timeline?kind=key,config,intention,policy")
    return int(max(entry["Index"] for entry in timeline["Entries"]))


@pytest.mark.smoke
async def test_deletion_that_was_too_wide_is_undone_around_later_work(tmp_path: Path, cli: Cli) -> None:
    async with cluster(tmp_path, cli) as (api, run):
        await run("history limits -versions=3")
        await manage(api, "PUT", "txn", [{"KV": {"Verb": "set", "Key": "app/a\x1b[2J"}}])
        for key in ("app/b", "app/beat", "app/edited", "app/leader", "app/secret", "apple"):
            await manage(api, "PUT", f"kv/{key}", b"old")
        index = await write(api, "DELETE", "kv/ap?recurse")
        await manage(api, "PUT", "catalog/register", {"Node": "n1", "Address": "127.0.0.2"})
        session = await manage(api, "PUT", "session/create", {"Node": "n1", "NodeChecks": []})
        for number, key in enumerate(["edited", "order", f"leader?acquire={session['ID']}", *["beat"] * 4]):
            await manage(api, "PUT", f"kv/app/{key}", b"%d" % number)
        await run("kv purge -all app/secret")
        before = await run("kv export")

        listed = await run(hint(await run(f"kv rollback -recurse -to={index - 1} app/", 1)))
        preview = await run(hint(listed).replace("INDEX", str(index)), 1)
        assert await run(f"history undo {index}", 1) == preview
        assert await run("kv export") == before
        for text in (
            "2 to create, 5 to skip",
            "create  app/a\\x1b[2J",
            "app*: 2 keys with this prefix have no earlier version",
            "app/beat: its history reaches back only",
            "app/edited: changed again",
            "app/leader: locked",
            "A backup can restore",
            "app/secret: its earlier version was purged",
        ):
            assert text in preview
        assert hint(await run(f"history undo -partial -preview {index}")) == hint(preview)
        done = await run(hint(preview))
        assert "2 created, 5 skipped" in done
        assert await run("kv get app/b") == "old\n"
        assert await run("kv get app/order") == "1\n"
        assert "no object can be restored" in await run(hint(preview), 1)
        assert "2 deleted" in await run(hint(done))
        assert "already have" in await run(hint(done))
        assert await run("kv export") == before
        assert f"index={index}" in await run("audit search -name=key=app/b")


async def test_deletions_are_found_behind_later_writes(tmp_path: Path, cli: Cli) -> None:
    async with cluster(tmp_path, cli) as (api, run):
        for key in ("app/a", "other/a"):
            await manage(api, "PUT", f"kv/{key}", b"old")
        indexes = [await write(api, "DELETE", path) for path in ("kv/app/a", "kv/other/?recurse")]
        for number in range(3):
            await manage(api, "PUT", "kv/app/beat", b"%d" % number)
            await manage(api, "PUT", "acl/token", {})
        assert "add -deleted" in await run("history list -n=2")
        found = json.loads(await run("history list -n=2 -deleted -kind=key,token -format=json"))
        assert [entry["Index"] for entry in found["Entries"]] == indexes
        assert (await call(api, "GET", "rostra/timeline?deleted=x")).status == 400
        refusal = await run(f"history undo {indexes[1]}", 1)
        assert "-prefix" in await run(re.findall("`rostra (.*)`", refusal)[0])


async def test_change_is_listed_as_written_and_its_hint_names_the_same_agent(tmp_path: Path, cli: Cli) -> None:
    async with cluster(tmp_path, cli) as (api, run):
        await write(api, "PUT", "config", {"Kind": "service-resolver", "Name": "web", "ConnectTimeout": "1s"})
        (tmp_path / "token").touch()
        listed = await run(f"history list -service=web -token-file={tmp_path}/token")
        assert "created: ConnectTimeout 1s\n" in listed
        flags = f"-http-addr={api.host}:{api.port} -token-file={tmp_path}/token"
        assert hint(listed) == f"history undo {flags} -preview INDEX"


async def test_entries_and_intentions_are_undone_together_and_previews_validate(tmp_path: Path, cli: Cli) -> None:
    async with cluster(tmp_path, cli) as (api, run):
        defaults = await write(api, "PUT", "config", routing("v1")[0])
        for subset, action in (("v1", "deny"), ("v2", "allow")):
            intentions = {"Kind": "service-intentions", "Name": "db", "Sources": [{"Name": "web", "Action": action}]}
            index = await write(api, "PUT", "config/apply", {"Write": [*routing(subset), intentions]})
        splitter = "-kind=service-splitter -name=web"
        refused = await run(f"config rollback -preview -to={index - 1} {splitter}")
        assert 'does not have a subset named "v1"' in refused
        await run(hint(refused))
        assert "3 changed" in await run(hint(await run(hint(await run(f"config history {splitter}")))))
        assert '"v1"' in await run(f"config read {splitter}")
        assert (await manage(api, "GET", EXACT))["Action"] == "deny"

        preview = await run(f"history undo -preview {defaults}", 1)
        assert 'uses a protocol "tcp"' in preview
        assert await run(f"history undo {defaults}", 1) == preview

        assert "in the future" in await run("intention rollback -to=1798578000 web db", 1)
        assert "in the future" in await run("intention diff -from=1798578000 web db", 1)
        assert (await call(api, "PUT", "rostra/rollback/config/mesh/mesh?to=1798578000")).status == 400
        assert '+  "Action": "deny"' in await run(hint(await run("intention diff -from=1w web db", 1)))
        done = await run(hint(await run(hint(await run("intention rollback -to=yesterday web db", 1)))))
        assert re.search(r"index \d+ \(as of \S+Z\): 1 deleted", done)
        assert "1 created" in await run(hint(await run(hint(done))))


async def test_preview_deletes_an_intentions_entry_only_with_its_last_source(tmp_path: Path, cli: Cli) -> None:
    async with cluster(tmp_path, cli) as (api, run):

        async def preview(path: str) -> dict[str, str]:
            return {one["Name"]: one["Action"] for one in (await manage(api, "GET", f"rostra/{path}"))["Changes"]}

        entry = {"Kind": "service-intentions", "Name": "db", "Meta": {"team": "data"}}
        sources = [{"Name": name, "Action": "allow"} for name in ("web", "api")]
        whole = await write(api, "PUT", "config", entry | {"Name": "cache", "Sources": sources[:1]})
        assert await preview(f"undo/{whole}") == {"service-intentions/cache": "delete", "web => cache": "delete"}
        deletion = await write(api, "DELETE", "config/service-intentions/cache")
        assert await preview(f"undo/{deletion}") == {"service-intentions/cache": "create", "web => cache": "create"}

        await write(api, "PUT", EXACT, {"Action": "allow"})
        index = await write(api, "PUT", "config", entry | {"Sources": sources})
        await write(api, "PUT", "connect/intentions/exact?source=batch&destination=db", {"Action": "deny"})
        assert await preview(f"undo/{index}") == {"service-intentions/db": "change", "api => db": "delete"}
        assert await preview(f"rollback/config/service-intentions/db?to={index - 1}") == {
            "service-intentions/db": "change"
        }
        shown = await run(f"history undo -preview {index}")
        assert "1 to delete, 1 to change." in shown
        assert "change  service-intentions/db" in shown
        done = await run(hint(shown))
        assert "1 deleted, 1 changed." in done
        kept = await manage(api, "GET", "config/service-intentions/db")
        assert ({one["Name"] for one in kept["Sources"]}, kept.get("Meta")) == ({"web", "batch"}, None)
        assert "1 changed, 1 created." in await run(hint(done))


async def test_undo_refuses_bad_indexes_missing_permissions_and_a_lockout(tmp_path: Path, cli: Cli) -> None:
    async with cluster(tmp_path, cli) as (api, run):
        deny = 'key_prefix "app/secret/" { policy = "deny" }'
        writer = await token_with(api, "writer", 'key_prefix "app/" { policy = "write" } ' + deny)
        reader = await token_with(api, "reader", 'key_prefix "" { policy = "read" }')
        hidden = await write(api, "PUT", "kv/app/secret/name", b"1")
        own = await write(api, "PUT", "kv/app/open", b"1")
        both = await write(api, "DELETE", "kv/app/?recurse")
        for method in ("GET", "PUT"):
            for index, status in {"0": 410, "1": 410, "9" * 18: 400, "9" * 30: 400, "-1": 400, "x": 400}.items():
                assert (await call(api, method, f"rostra/undo/{index}")).status == status
            replies = [await call(api, method, f"rostra/undo/{index}", writer) for index in (1, hidden, both)]
            assert [reply.status for reply in replies] == [410, 410, 403]
            assert replies[1].text.replace(str(hidden), "1") == replies[0].text
            assert "secret" not in replies[2].text
            assert "lacks permission 'key:write'" in (await call(api, method, f"rostra/undo/{both}", reader)).text
        assert (await call(api, "PUT", f"rostra/undo/{both}?preview")).status == 400
        assert await manage(api, "GET", "kv/?keys") == []
        await run(hint(await run("history undo 1h", 1)))
        assert deny in await run(f"kv rollback -preview -recurse -to={own} app/", token=writer)
        assert deny in await run(f"kv rollback -recurse -to={own} app/", 1, writer)
        assert "add -recurse" in await run("kv rollback -to=0s app/secret/", 1)
        await run(f"history undo {both}")
        await run(f"history undo {own}", token=writer)
        assert re.search("deleted +writer token", await run("kv history app/open"))

        admin = await token_with(api, "admin", 'acl = "write"')
        preview = hint(await run("acl policy history -name=admin"))
        undo = hint(await run(preview))
        management = await manage(api, "GET", "acl/token/self")
        # If the configured token were deleted instead, the leader would create it again.
        await manage(api, "PUT", f"acl/token/{management['AccessorID']}", {"Policies": []})
        for line in (preview, undo):
            assert "no token with acl:write" in await run(line, 1, admin)


async def test_purge_and_restore_say_what_they_erase(tmp_path: Path, cli: Cli) -> None:
    async with cluster(tmp_path, cli) as (api, run):
        await run(f"snapshot save {tmp_path}/saved")
        await write(api, "PUT", "kv/app/a%20b", b"good")
        other = await write(api, "PUT", "kv/app/other", b"kept")
        leak = await write(api, "PUT", "kv/app/a%20b", b"secret")
        deletion = await write(api, "DELETE", "kv/app/?recurse")
        copy = json.loads(await run(f"history undo -format=json {deletion}"))["UndoIndex"]
        preview = await run(f"kv purge -preview -recurse -version={leak} app/")
        assert "purged" not in await run(hint(await run(f"kv purge -version={other} 'app/a b'", 1)))
        for output in (preview, await run(hint(preview))):
            assert re.search(rf"1 version .*\n  version {leak} of app/a b .*\n.*remains.*\n  version {copy} ", output)
        assert re.search(r"\(purged\)\n.*good", await run("kv history 'app/a b'"))
        assert "purged" not in await run("kv history app/other")

        await run("history enable svc/")
        preview = await run(f"snapshot restore -preview {tmp_path}/saved")
        assert "would lose 5 of its writes" in preview
        assert "no history for 'svc/'" in preview
        assert "app/other" in await run(hint(preview))
        await run(f"snapshot restore {tmp_path}/saved")
        assert "svc/" in await run("history status")
        assert "no write at index" in await run(f"history undo {copy}", 1)

"""Test which entries and denies `rostra config apply` removes, against a real server."""

import asyncio
import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from rostra.cli.main import main
from tests.support.acl_cluster import MANAGEMENT_TOKEN, acl_cluster, manage
from tests.support.agent.fake import Done
from tests.support.api.server import Api
from tests.support.mesh_entries import entry, intentions, permission

NO_ADMIN = [permission("deny", PathPrefix="/admin"), permission("allow", PathPrefix="/")]
ONLY_PUBLIC = [permission("allow", PathPrefix="/public")]


class Site:
    """A cluster, and the directory `mesh` with its entries."""

    def __init__(self, api: Api, directory: Path, capsys: Any) -> None:
        self.api = api
        self.directory = directory
        self._capsys = capsys

    async def run(self, *words: str) -> Done:
        self._capsys.readouterr()
        flags = [f"-http-addr={self.api.host}:{self.api.port}", f"-token={MANAGEMENT_TOKEN}"]
        status = await asyncio.to_thread(main, [*words[:2], *flags, *words[2:]])
        return Done(status, *self._capsys.readouterr())

    def save(self, *entries: Any) -> None:
        """Replace all files by one for each entry."""
        self.directory.mkdir(exist_ok=True)
        for file in self.directory.iterdir():
            file.unlink()
        for one in entries:
            (self.directory / f"{one['Kind']}-{one['Name']}.json").write_text(json.dumps(one))

    async def deploy(self, *entries: Any, flags: str = "") -> Done:
        self.save(*entries)
        return await self.run("config", "apply", *flags.split(), str(self.directory))

    async def by_hand(self, source: str, destination: str, rule: Any = "deny") -> None:
        body = {"Action" if isinstance(rule, str) else "Permissions": rule}
        await manage(self.api, "PUT", f"connect/intentions/exact?source={source}&destination={destination}", body)

    async def rules(self) -> dict[str, Any]:
        listed = await manage(self.api, "GET", "connect/intentions")
        return {
            f"{row['SourceName']} {row['DestinationName']}": row.get("Permissions") or row["Action"] for row in listed
        }


@pytest.fixture
async def site(tmp_path: Path, capsys: Any) -> AsyncIterator[Site]:
    async with acl_cluster(tmp_path) as (_, [api]):
        yield Site(api, tmp_path / "mesh", capsys)


async def test_deployment_keeps_an_emergency_deny_until_it_is_deleted(site: Site) -> None:
    await site.deploy(intentions("api", web="allow"))
    assert (await site.run("intention", "create", "-deny", "-replace", "web", "api")).status == 0

    for flags in ("", "-force", "-owner=mesh -prune", "-owner=other -force", "-owner=mesh -force"):
        done = await site.deploy(intentions("api", web="allow", job="allow"), flags=flags)
        assert done.status == 1
        assert "rostra intention delete web api" in done.err
        assert await site.rules() == {"web api": "deny", "job api": "allow"}
    shown = await site.run("config", "diff", "-format=json", str(site.directory))
    assert shown.status == 2
    assert [(one["Action"], len(one["Kept"])) for one in json.loads(shown.out)] == [("keep", 1)]
    assert (await site.run("intention", "plan", str(site.directory))).out == "Nothing is newly allowed or denied\n"

    await site.run("intention", "delete", "web", "api")
    assert (await site.deploy(intentions("api", web="allow"))).status == 0
    assert await site.rules() == {"web api": "allow"}


async def test_runs_without_an_owner_end_only_the_denies_of_the_same_files(site: Site, tmp_path: Path) -> None:
    async def apply(name: str, action: str) -> int:
        (tmp_path / name).write_text(json.dumps(intentions("api", web=action)))
        return (await site.run("config", "apply", str(tmp_path / name))).status

    assert [await apply("api.json", action) for action in ("deny", "allow")] == [0, 0]
    assert await apply("emergency.json", "deny") == 0
    assert [await apply("api.json", "allow") for _ in range(2)] == [1, 1]
    assert await site.rules() == {"web api": "deny"}


async def test_prune_deletes_nothing_while_a_subdirectory_is_empty(site: Site) -> None:
    await site.deploy(intentions("pg", web="deny"))
    site.save(intentions("api", web="allow"))
    (site.directory / "team").mkdir()

    done = await site.run("config", "apply", "-owner=mesh", "-prune", str(site.directory))

    assert done.status == 1
    assert await site.rules() == {"web pg": "deny", "web api": "allow"}


async def test_prune_keeps_only_the_deny_of_another_writer(site: Site) -> None:
    await site.deploy(intentions("api", web="allow", job="deny"), intentions("db", api="allow"))
    await site.by_hand("cron", "api")

    done = await site.deploy(intentions("db", api="allow"), flags="-owner=mesh -prune")

    assert done.status == 1
    assert "cron => api" in done.err
    assert await site.rules() == {"cron api": "deny", "api db": "allow"}


@pytest.mark.parametrize("is_directory", [True, False])
async def test_owner_ends_its_own_denies(site: Site, is_directory: bool) -> None:
    given = site.directory if is_directory else site.directory / "service-intentions-api.json"
    many = {f"job-{number}": "deny" for number in range(200)}
    for sources in (many | {"web": NO_ADMIN, "cron": "deny"}, {"web": "allow", "cron": "allow"}):
        site.save(intentions("api", **sources))
        assert (await site.run("config", "apply", str(given))).status == 0
        assert (await site.run("config", "diff", str(given))).status == 0
    assert await site.rules() == {"web api": "allow", "cron api": "allow"}


async def test_owner_adopts_a_deny_that_its_files_repeat(site: Site) -> None:
    await site.by_hand("web", "api")
    assert (await site.deploy(intentions("api", web="deny"))).status == 0
    assert (await site.deploy(intentions("api", web="allow"))).status == 0
    assert await site.rules() == {"web api": "allow"}


async def test_owner_ends_the_denies_that_ansible_marked_for_it(site: Site) -> None:
    marks = {"web": {"Meta": {"owner": "mesh", "owner-action": "deny"}}, "peer:shop/web": {"Description": "(of mesh)"}}
    for flags, status in (("-owner=other", 1), ("-owner=mesh -force", 0)):
        for source, mark in marks.items():
            where = f"connect/intentions/exact?source={source}&destination=api"
            await manage(site.api, "PUT", where, {"Action": "deny", **mark})
        done = await site.deploy(intentions("api", job="allow"), flags=flags)
        assert done.status == status
        assert done.err.count("Kept the deny") == 2 * status
    assert await site.rules() == {"job api": "allow"}


async def test_deny_from_a_single_file_is_not_the_owners(site: Site, tmp_path: Path) -> None:
    await site.deploy(intentions("api", web="allow", job="deny"))
    emergency = tmp_path / "emergency.json"
    emergency.write_text(json.dumps(intentions("api", web="deny", job="deny")))
    assert (await site.run("config", "apply", str(emergency))).status == 0

    assert (await site.deploy(intentions("api", web="allow", job="allow"))).status == 1
    assert await site.rules() == {"web api": "deny", "job api": "allow"}


async def test_config_write_replaces_the_whole_entry(site: Site) -> None:
    await site.by_hand("web", "api")
    site.save(intentions("api", job="allow"))
    assert (await site.run("config", "write", str(next(site.directory.iterdir())))).status == 0
    assert await site.rules() == {"job api": "allow"}


async def test_rule_of_another_writer_is_replaced_only_by_a_stricter_one(site: Site) -> None:
    for by_hand, in_files, is_kept in (
        ("deny", ONLY_PUBLIC, True),
        (NO_ADMIN, "allow", True),
        (ONLY_PUBLIC, NO_ADMIN, True),
        (NO_ADMIN, ONLY_PUBLIC, False),
        (NO_ADMIN, "deny", False),
        ("allow", ONLY_PUBLIC, False),
        (ONLY_PUBLIC, None, False),
    ):
        await site.by_hand("web", "api", by_hand)
        done = await site.deploy(intentions("api", job="allow", **({"web": in_files} if in_files else {})))
        assert done.status == is_kept
        assert (await site.rules()).get("web api") == (by_hand if is_kept else in_files)


async def test_other_spelling_does_not_end_a_deny(site: Site) -> None:
    await site.by_hand("web", "api")
    assert (await site.deploy(intentions("API", Web="deny"))).status == 1
    assert await site.rules() == {"web API": "deny"}


@pytest.mark.parametrize(
    ("deny", "source", "rule"), [("web *", "web", "allow"), ("web *", "any", "allow"), ("* api", "web", ONLY_PUBLIC)]
)
async def test_new_allow_does_not_override_a_wider_deny(site: Site, deny: str, source: str, rule: Any) -> None:
    await site.deploy(intentions("api", job="allow"))
    await site.by_hand(*deny.split())

    done = await site.deploy(intentions("api", job="allow", **{source: rule}), intentions("db", job="allow"))

    assert done.status == 1
    assert deny.replace(" ", " => ") in done.err
    assert await site.rules() == {deny: "deny", "job api": "allow", "job db": "allow"}


async def test_allows_override_a_deny_of_everything_and_of_the_owner(site: Site) -> None:
    await site.by_hand("*", "*")
    await site.by_hand("job", "*")
    await site.by_hand("job", "api", "allow")
    await site.deploy(intentions("db", any="deny"))

    done = await site.deploy(intentions("api", web="allow", job="allow"), intentions("db", any="deny", api="allow"))

    assert done.status == 0
    assert {"web api", "job api", "api db"} <= (await site.rules()).keys()


async def test_jwt_requirement_of_another_writer_stays_with_its_provider(site: Site) -> None:
    provider = entry("jwt-provider", "idp", JSONWebKeySet={"Local": {"Filename": "/etc/idp.json"}})
    await site.deploy(provider, intentions("api", web="allow"))
    stored = await manage(site.api, "GET", "config/service-intentions/api")
    await manage(site.api, "PUT", "config", stored | {"JWT": {"Providers": [{"Name": "idp"}]}})

    done = await site.deploy(intentions("api", web="allow", job="allow"), flags="-owner=mesh -prune")

    assert done.status == 1
    stored = await manage(site.api, "GET", "config/service-intentions/api")
    assert stored["JWT"] == {"Providers": [{"Name": "idp"}]}
    assert len(stored["Sources"]) == 2


async def test_misspelt_extension_changes_nothing(site: Site) -> None:
    await site.deploy(intentions("pg", web="deny"), intentions("api", web="allow"))
    (site.directory / "service-intentions-pg.json").rename(site.directory / "pg.jsno")

    for flags in ([], ["-prune"], ["-owner=mesh", "-prune", "-force"]):
        done = await site.run("config", "apply", *flags, str(site.directory))
        assert done.status == 1
        assert "pg.jsno" in done.err
    assert await site.rules() == {"web pg": "deny", "web api": "allow"}


async def test_prune_without_an_owner_writes_and_deletes_nothing(site: Site, tmp_path: Path) -> None:
    assert (await site.deploy(intentions("pg", web="deny"), flags="-prune")).status == 0
    (tmp_path / "b").mkdir()
    site.directory = tmp_path / "b" / "mesh"

    done = await site.deploy(intentions("api", web="allow"), flags="-prune -force")

    assert done.status == 1
    assert "-owner=mesh" in done.err
    assert "service-intentions/pg" in done.err
    assert await site.rules() == {"web pg": "deny", "web api": "allow"}
    assert (await site.deploy(intentions("api", web="allow"), flags="-prune -owner=mesh")).status == 0
    assert await site.rules() == {"web api": "allow"}

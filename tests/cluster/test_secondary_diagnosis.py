"""The diagnostics for a secondary that does not replicate: `link status`, `doctor` and the warnings of writes."""

import asyncio
import json
import re
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from rostra.agent.api import link_diagnosis
from rostra.agent.config import Config
from rostra.agent.http.revocations import REPLICATION_HEADER
from rostra.cli.api import Client
from rostra.cli.commands.troubleshooting.doctor import _site_status
from rostra.cli.doctor import links
from rostra.cli.main import main
from rostra.server.state.access.acl import SetToken
from rostra.server.state.access.auth_method import MethodRow
from rostra.server.state.federation.primary import SetPrimary
from tests.support.acl_cluster import MANAGEMENT_TOKEN, manage
from tests.support.api.server import Api
from tests.support.secondaries import Following
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

Cli = Callable[..., Awaitable[tuple[int, str, str]]]
EXACT = "connect/intentions/exact?source=web&destination=db"
WEB = {"Kind": "service-defaults", "Name": "web"}


@pytest.fixture
def cli(capsys: pytest.CaptureFixture[str]) -> Cli:
    """Runs a command against an agent, and returns its exit status, standard output and standard error."""

    async def run(api: Api, command: str, *arguments: str) -> tuple[int, str, str]:
        capsys.readouterr()
        flags = [f"-http-addr={api.host}:{api.port}", f"-token={MANAGEMENT_TOKEN}"]
        status = await asyncio.to_thread(main, [*command.split(), *flags, *arguments])
        return status, *capsys.readouterr()

    return run


async def doctor(api: Api) -> list[tuple[str, str]]:
    """Return the problems that `rostra doctor` finds in the links, the primary and replication, with their fixes."""
    site = await asyncio.to_thread(_site_status, Client(f"http://{api.host}:{api.port}", token=MANAGEMENT_TOKEN))
    tests = (links.link_problems, links.import_problems, links.primary_problems, links.replication_problems)
    return [problem for test in tests for problem in test(site, Config())]


async def warning(api: Api, method: str, path: str, body: Any = None, token: str = MANAGEMENT_TOKEN) -> str:
    reply = await api.call(method, f"/v1/{path}", body, {"X-Consul-Token": token})
    assert reply.status == 200, (method, path, reply.text)
    text = reply.headers.get(REPLICATION_HEADER, "")
    assert reply.headers.get("X-Rostra-Warning", "").endswith(text)
    return text


async def announced(api: Api, name: str, primary: str) -> None:
    known = api.agent.datacenters.links
    await eventually(lambda: name in known() and (known()[name].state, known()[name].primary) == ("active", primary))


async def stop_replication(sites: Following, secondary: str) -> None:
    """Give a global token the accessor of one of the secondary's local tokens."""
    await (await sites[secondary].leading()).node.own_write(SetToken("twin", {"is_local": True}, secret="local twin"))
    await (await sites["dc1"].leading()).node.own_write(SetToken("twin", {}, secret="global twin"))
    await sites.problem(secondary, "twin")


@pytest.mark.smoke
async def test_primary_shows_the_replication_of_each_secondary(
    tmp_path: Path, cli: Cli, monkeypatch: pytest.MonkeyPatch
) -> None:
    sites = Following(tmp_path, {"dc1": 1, "dc2": 1, "apart": 1}, {"apart": {"primary_datacenter": ""}})
    async with sites, sites.api("dc1") as dc1:

        async def states() -> tuple[int, dict[str, str]]:
            status, out, _ = await cli(dc1, "link status", "-format=json")
            return status, {one["Name"]: one["State"] for one in json.loads(out)["Followers"]}

        await sites.link("dc1", "apart")
        await sites.follow("dc2")
        await announced(dc1, "dc2", "dc1")
        assert await states() == (0, {"dc2": "running"})
        assert await doctor(dc1) == []

        await stop_replication(sites, "dc2")
        status, out, _ = await cli(dc1, "link status")
        assert status == 2
        assert re.search(r"Its replication: +stopped\nIts lag: .*\nProblem in dc2: .*twin", out)
        assert (await cli(dc1, "link status", "apart"))[0] == 0
        ((found, _),) = await doctor(dc1)
        assert found.startswith("dc2 does not replicate from this site")

        monkeypatch.setattr(link_diagnosis, "ASK_S", 0.1)
        sites.cut("dc1", "dc2", silently=True)
        assert await states() == (2, {"dc2": "unreachable"})

        sites.heal("dc1", "dc2")
        secondary = (await sites["dc2"].leading()).node
        await secondary.own_write(SetPrimary("dc9", secondary.tables.primary.rows[""].federation_id, 2))
        await eventually(lambda: dc1.agent.datacenters.links()["dc2"].primary == "dc9")
        assert await states() == (2, {"dc2": "other-primary"})


async def test_refused_trust_bundle_is_a_failure(tmp_path: Path, cli: Cli) -> None:
    same = {"trust_domain": "11111111-2222-3333-4444-555555555555.consul"}
    sites = Following(tmp_path, {"dc1": 1, "dc2": 1}, {"dc1": same, "dc2": same})
    async with sites, sites.api("dc1") as dc1:
        await sites.follow("dc2")
        ((found, _),) = await eventually(lambda: doctor(dc1))
        assert "mesh calls to and from dc2 are refused" in found
        assert (await cli(dc1, "link status"))[0] == 2


@pytest.mark.parametrize("through", ["dc1", "dc3"])
async def test_every_revocation_warns_of_a_stopped_secondary(tmp_path: Path, cli: Cli, through: str) -> None:
    sites = Following(tmp_path, dict.fromkeys(("dc1", "dc2", through), 1))
    async with sites, sites.api(through) as api, sites.api("dc1") as dc1:
        for name in sorted({"dc2", through} - {"dc1"}):
            await sites.follow(name)
            await announced(dc1, name, "dc1")
        assert await warning(api, "PUT", EXACT, {"Action": "deny"}) == ""
        await stop_replication(sites, "dc2")

        primary = (await sites["dc1"].leading()).node
        for name in ("sso", "unused"):
            primary.tables.methods.put(name, MethodRow(name, "jwt"))
        for name in ("first", "second", "local"):
            await primary.own_write(SetToken(name, {"method": "sso", "is_local": name == "local"}, secret=name))
        pair = {"SourceName": "a", "DestinationName": "b", "Action": "allow"}
        intention = "connect/intentions/" + (await manage(api, "POST", "connect/intentions", pair))["ID"]
        policy = "acl/policy/" + (await manage(api, "PUT", "acl/policy", {"Name": "p"}))["ID"]
        role = "acl/role/" + (await manage(api, "PUT", "acl/role", {"Name": "r"}))["ID"]
        token = "acl/token/" + (await manage(api, "PUT", "acl/token", {}))["AccessorID"]
        local = "acl/token/" + (await manage(api, "PUT", "acl/token", {"Local": True}))["AccessorID"]
        for request in (
            ("PUT", EXACT + "&unknown=1", {"Action": "deny"}),
            ("DELETE", EXACT),
            ("POST", "connect/intentions", pair | {"SourceName": "c", "Action": "deny"}),
            ("PUT", intention, pair | {"SourceName": "d"}),
            ("DELETE", intention),
            ("PUT", "config?dc=dc1", WEB),
            ("DELETE", "config/service-defaults/web"),
            ("PUT", "config/apply", {"Write": [WEB]}),
            ("PUT", policy, {"Name": "p"}),
            ("DELETE", policy),
            ("PUT", role, {"Name": "r"}),
            ("DELETE", role),
            ("PUT", token, {}),
            ("DELETE", token),
            ("POST", "acl/logout", None, "first"),
        ):
            assert "may still work in dc2:" in await warning(api, *request), request
        for request in (
            ("PUT", EXACT, {"Action": "allow"}),
            ("PUT", "acl/policy", {"Name": "new"}),
            ("PUT", "acl/token", {"Policies": [{"Name": "new"}]}),
            ("PUT", "config?cas=1", WEB),
            ("DELETE", "config/exported-services/default"),
            ("PUT", local, {"Local": True}),
            ("DELETE", local),
        ):
            assert await warning(api, *request) == "", request
        assert await warning(dc1, "POST", "acl/logout", None, "local") == ""
        assert await warning(dc1, "DELETE", "acl/auth-method/unused") == ""
        assert "dc2" in await warning(dc1, "DELETE", "acl/auth-method/sso")

        status, _, err = await cli(api, "intention create", "-replace", "-deny", "web", "db")
        assert status == 0
        assert err.count("may still work in dc2") == 1
        status, _, err = await cli(api, "acl policy delete", "-name=new")
        assert status == 0
        assert err.count("may still work in dc2") == 1
        assert err.count(" had it\n") == 1


async def test_site_without_links_does_not_ask_for_secondaries(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with Following(tmp_path, {"dc1": 1}) as sites, sites.api("dc1") as dc1:
        await eventually(lambda: dc1.agent.datacenters.is_ready and sites["dc1"].leader().node.tables.accessors)
        monkeypatch.delattr("rostra.agent.http.revocations.secondaries_behind")
        assert await warning(dc1, "PUT", EXACT, {"Action": "deny"}) == ""


async def test_doctor_offers_an_independent_site_both_ways(tmp_path: Path) -> None:
    async with Following(tmp_path, {"dc1": 1, "dc2": 1}, {"dc2": {"primary_datacenter": ""}}) as sites:
        await eventually(lambda: sites["dc2"].leader().node.tables.accessors)
        async with sites.api("dc2") as dc2:
            await manage(dc2, "PUT", EXACT, {"Action": "deny"})
        await sites["dc2"].stop("s1")
        await sites["dc2"].start("s1", primary_datacenter="dc1")
        async with sites.api("dc2") as dc2, sites.api("dc1") as dc1:
            (found, fix), _ = await eventually(lambda: doctor(dc2))
            assert "this cluster is independent" in found
            assert fix.index("remove the setting") < fix.index("link the two sites and run `rostra link follow dc1`")

            await sites.link("dc1", "dc2")
            await announced(dc1, "dc2", "")
            ((found, _),) = await doctor(dc1)
            assert found.startswith("dc2 does not replicate from this site")

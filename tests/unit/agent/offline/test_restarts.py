"""DNS and snapshots of an agent that restarts without servers."""

import asyncio
import errno
from unittest.mock import AsyncMock, Mock

import pytest

from rostra.agent.cluster.access.authorizers import AgentAuthorizers
from rostra.agent.offline import dns_watches, state_file
from rostra.agent.offline.record import hash_token
from rostra.agent.offline.state_file import Owner
from rostra.runtime.observability import conditions
from rostra.runtime.storage.data_directory import DataDirectory
from rostra.server.state.discovery.catalog import Register
from rostra.server.state.discovery.health import ServiceInstances
from rostra.server.state.federation.link import Links
from rostra.server.state.mesh.intention import IntentionsFor, SetIntention
from rostra.wire.caller import Caller
from rostra.wire.errors import Denied, NoLeader, RostraError
from rostra.wire.reasons import Reason
from tests.support.offline_host import PROXY, Servers, running
from tests.support.store_datacenters import StoreDatacenters
from tests.support.waiting import eventually

HOUR = 3600


def register(servers, name, number=1):
    servers.apply(Register(f"n{number}", address=f"10.0.0.{number}", service={"name": name}))


def grant(servers, *grants, **fields):
    rules = {"who": "token", "grants": grants, "default_allow": True, "lists_keys": False}
    servers.replies["acl.rights"] = rules | fields


def problems():
    return " ".join(condition.problem for condition in conditions.current())


async def store(directory, servers, **options):
    """Use a name and a proxy, stop the agent, and take the servers away. Return the proxy's snapshot."""
    register(servers, "db")
    register(servers, "unused")
    servers.apply(SetIntention("api", "web", "deny"))
    async with running(directory, servers, **options) as host:
        assert await host.lookup("db") == ["10.0.0.1"]
        snapshot = await host.snapshot()
    servers.disconnect()
    return snapshot


async def test_names_and_snapshots_survive_restarts_until_live_data_arrives(tmp_path, servers):
    snapshot = await store(tmp_path, servers)
    async with running(tmp_path, servers):
        DataDirectory.lock(tmp_path, "agent.lock").release()
    async with running(tmp_path, servers) as host:
        assert await host.lookup("db") == ["10.0.0.1"]
        assert await host.lookup("unused") is None
        assert await host.snapshot() == snapshot
        assert 0 < host.offline.restored_index(ServiceInstances("db"), "") <= host.offline.highest_index
        assert host.offline.restored_index(ServiceInstances("unused"), "") == 0
        register(servers, "db", 2)
        servers.reconnect()
        await eventually(lambda: len(host.offline.dns.live(ServiceInstances("db")).rows) == 2)
    assert {path.stat().st_mode & 0o077 for path in tmp_path.glob("offline/*")} == {0}


async def test_the_stored_state_is_not_used_while_a_server_responds(tmp_path, servers):
    snapshot = await store(tmp_path, servers)
    register(servers, "db", 2)
    servers.reconnect()
    async with running(tmp_path, servers) as host:
        assert await host.lookup("db") == ["10.0.0.1", "10.0.0.2"]
        assert (await host.snapshot()).leaf != snapshot.leaf


@pytest.mark.parametrize("token", ["", "replacement"])
async def test_an_unused_name_stays_current_until_max_age(tmp_path, servers, token):
    await store(tmp_path, servers)
    servers.reconnect()
    async with running(tmp_path, servers, later_s=100 * HOUR, token=token) as host:
        await host.lookup("unknown")
        register(servers, "db", 2)
        await eventually(lambda: len(host.results.live(ServiceInstances("db"), token=token).rows) == 2)
    servers.disconnect()
    async with running(tmp_path, servers, later_s=200 * HOUR, token=token) as host:
        assert await host.lookup("db") == ["10.0.0.1", "10.0.0.2"]
    servers.reconnect()
    async with running(tmp_path, servers, later_s=400 * HOUR, token=token) as host:
        assert not host.offline.dns.file.records


async def test_restarts_do_not_renew_the_age_and_max_age_closes_running_proxies(tmp_path, servers):
    await store(tmp_path, servers)
    for hours in (5, 9):
        async with running(tmp_path, servers, later_s=hours * HOUR, offline_max_age_s=10 * HOUR) as host:
            assert await host.lookup("db")
            assert await host.snapshot()
            assert host.offline.mesh_endurance().remaining_s == pytest.approx((10 - hours) * HOUR, abs=600)
            host.later_s = 11 * HOUR
            await eventually(lambda host=host: PROXY in host.proxies.revocations.closed)
            assert await host.lookup("db") is None
            with pytest.raises(Denied, match=r"past offline_start\.max_age \(10h"):
                await host.snapshot()


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        ({"later_s": 169 * HOUR}, "offline_start.max_age"),
        ({"later_s": -169 * HOUR}, "offline_start.max_age"),
        ({"owner": Owner("other", ("ca",))}, "another node"),
        ({"owner": Owner("node", ("other",))}, "another cluster"),
        ({"token": "other"}, "another ACL token"),
    ],
)
async def test_an_old_or_foreign_state_is_ignored_and_reported(tmp_path, servers, options, problem):
    await store(tmp_path, servers)
    async with running(tmp_path, servers, **options) as host:
        assert await host.lookup("db") is None
        assert not host.offline.mesh.live(IntentionsFor("web"), token=host.tokens.default).is_ready
        await eventually(lambda: problem in problems())


async def test_results_that_need_no_token_are_not_taken_for_those_of_another_token(tmp_path, servers):
    async with running(tmp_path, servers, token="own") as host:
        links = host.offline.dns.live(Links())
        links.on_change(lambda: None)
        assert await links.ready(5)
    servers.disconnect()
    async with running(tmp_path, servers, token="own") as host:
        assert host.offline.dns.has_record(Links())
        assert await host.lookup("db") is None
        host.offline.dns.refresh()
        assert "another ACL token" not in problems()


async def test_a_damaged_file_does_not_affect_the_others(tmp_path, servers):
    await store(tmp_path, servers)
    path = tmp_path / "offline" / "permissions"
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 1
    path.write_bytes(data)
    async with running(tmp_path, servers) as host:
        assert await host.lookup("db")
        assert not host.offline.mesh.permissions.records
        assert "permissions was damaged" in problems()


async def test_a_refused_dns_token_leaves_no_answers_and_no_time(tmp_path, servers):
    await store(tmp_path, servers)
    servers.refuse["catalog.services"] = Denied("ACL not found")
    servers.read = AsyncMock(side_effect=Denied("ACL not found"))
    for change in (servers.reconnect, servers.disconnect):
        change()
        async with running(tmp_path, servers) as host:
            assert await host.lookup("db") is None
            assert host.offline.dns_endurance().remaining_s == 0


async def test_names_of_another_datacenter_are_read_again_with_a_new_dns_token(tmp_path, servers):
    sites = StoreDatacenters()
    register(sites.link("dc2", 10), "far")
    async with running(tmp_path, servers) as host:
        dns = host.offline.dns
        dns.datacenters = sites
        assert await dns.of_site(sites.known_site("dc2")).live(ServiceInstances("far")).ready(5)
        await host.tokens.give("dns", "new")
        await eventually(lambda: [key.token_hash for key in dns.file.records] == [hash_token("new")])
    await sites.known_site("dc2").results.close()


async def test_max_stale_limits_dns_but_not_the_mesh(tmp_path, servers):
    await store(tmp_path, servers)
    async with running(tmp_path, servers, later_s=2 * HOUR, dns_max_stale_s=HOUR) as host:
        assert await host.lookup("db") is None
        assert "dns_config.max_stale" in problems()
        assert await host.snapshot()


async def test_an_expired_leaf_is_not_served(tmp_path, servers):
    await store(tmp_path, servers)
    async with running(tmp_path, servers, later_s=73 * HOUR) as host:
        with pytest.raises(RostraError, match="leaf certificate of web expired at"):
            await host.snapshot()
        assert host.offline.mesh_endurance() == (0, "the leaf certificate of web")


async def test_a_leaf_is_renewed_with_two_thirds_of_its_life_left(tmp_path, servers):
    async with running(tmp_path, servers) as host:
        await host.snapshot()
        host.later_s = servers.clock_ahead_s = 23 * HOUR
        await eventually(lambda: host.offline.mesh_endurance().remaining_s > 71 * HOUR)


@pytest.mark.parametrize("event", ["disabled", "older release", "revoked node", "deny under another token"])
async def test_permissions_that_were_not_kept_current_are_never_used(tmp_path, servers, event):
    await store(tmp_path, servers)
    servers.reconnect()
    async with running(tmp_path, servers, offline_mesh=event != "disabled") as host:
        if event == "revoked node":
            host.offline.refused(Reason.REVOKED_KEY)
        if event == "deny under another token":
            servers.apply(SetIntention("other", "web", "deny"))
            assert await host.offline.mesh.live(IntentionsFor("web"), token="other").ready(5)
    if event == "older release":
        (tmp_path / "agent.lock").write_text("1234\n")
    servers.disconnect()
    async with running(tmp_path, servers) as host:
        assert not host.offline.mesh.live(IntentionsFor("web")).is_ready


async def test_an_older_result_needs_a_leader_to_replace_the_stored_one(tmp_path, servers):
    await store(tmp_path, servers)
    behind = Servers()
    behind.disconnect()
    async with running(tmp_path, behind) as host:
        intentions = host.offline.mesh.live(IntentionsFor("web"))
        behind.barrier_gate = asyncio.Event()
        behind.reconnect()
        await eventually(lambda: behind.barriers)
        assert len(intentions.rows) == 1
        behind.barrier_gate.set()
        await eventually(lambda: not intentions.rows)


async def test_own_services_follow_their_checks_as_far_as_the_dns_token_may_see_them(tmp_path, servers):
    grant(servers, ("service", "secret", False, "deny"))
    await store(tmp_path, servers, acl_enabled=True)
    async with running(tmp_path, servers, acl_enabled=True) as host:
        for name in ("db", "new", "secret"):
            await host.local.register_service({"Name": name, "Check": {"TTL": "1h", "Status": "passing"}})
        host.offline.poll()
        assert await host.lookup("db") == ["10.0.0.1", "10.9.9.9"]
        assert await host.lookup("new") == ["10.9.9.9"]
        assert await host.lookup("secret") == []
        await host.local.node_maintenance(True)
        host.offline.poll()
        assert await host.lookup("db") == ["10.0.0.1"]
        assert await host.lookup("new") is None


async def test_a_token_is_authorized_offline_until_it_expires(tmp_path, servers):
    async with running(tmp_path, servers, acl_enabled=True) as host:
        grant(servers, expires_ms=int((host.now() + HOUR) * 1000))
        await AgentAuthorizers(servers, store=host.offline.tokens)(Caller("secret"))
    servers.disconnect()
    async with running(tmp_path, servers, acl_enabled=True) as host:
        assert (await AgentAuthorizers(servers, store=host.offline.tokens)(Caller("secret"))).can.service_write("a")
        with pytest.raises(Denied):
            await AgentAuthorizers(servers, "deny", host.offline.tokens)(Caller("secret"))
        host.later_s = 2 * HOUR
        with pytest.raises(NoLeader, match="does not know the token"):
            await AgentAuthorizers(servers, store=host.offline.tokens)(Caller("other"))
        with pytest.raises(Denied, match="expired"):
            await AgentAuthorizers(servers, store=host.offline.tokens)(Caller("secret"))


async def test_the_least_recently_used_and_the_largest_records_are_left_out(tmp_path, servers, monkeypatch):
    monkeypatch.setattr(dns_watches, "RECORDS_MAX", 3)
    monkeypatch.setattr(state_file, "ROWS_BYTES_MAX", 1000)
    register(servers, "old")
    register(servers, "small")
    for number in range(1, 30):
        register(servers, "large", number)
    async with running(tmp_path, servers) as host:
        for name in ("old", "small", "large"):
            assert await host.lookup(name)
    assert "lacks its 1 largest" in problems()
    servers.disconnect()
    async with running(tmp_path, servers) as host:
        assert [await host.lookup(name) for name in ("old", "small", "large")] == [None, ["10.0.0.1"], None]


async def test_a_result_that_a_proxy_newly_needs_does_not_wait_for_the_rate_limit(tmp_path, servers, monkeypatch):
    monkeypatch.setattr(state_file, "BYTES_PER_S", 1)
    path = tmp_path / "offline" / "permissions"
    async with running(tmp_path, servers) as host:
        await host.snapshot()
        await host.offline.stop()
        before = path.read_bytes()
        host.offline.mesh.live(IntentionsFor("new"))
        await eventually(lambda: path.read_bytes() != before, 1)


async def test_a_result_that_a_proxy_lacks_is_reported(tmp_path, servers):
    await store(tmp_path, servers)
    async with running(tmp_path, servers) as host:
        host.offline.mesh.live(IntentionsFor("new")).on_change(lambda: None)
        await eventually(lambda: "never stored" in problems(), 1)


async def test_a_file_that_could_not_be_loaded_is_not_used_by_a_later_start(tmp_path, servers, monkeypatch):
    await store(tmp_path, servers)
    with monkeypatch.context() as patch:
        patch.setattr(state_file.damaged_files, "read_expendable", Mock(side_effect=OSError(errno.ENFILE, "failed")))
        async with running(tmp_path, servers):
            pass
    async with running(tmp_path, servers) as host:
        assert not host.offline.mesh.permissions.records

import asyncio
import io
import random
from contextlib import suppress
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest

from rostra.agent.registration import anti_entropy
from rostra.agent.registration.sync_plan import NodeView, plan, tags_to_adopt
from rostra.runtime.observability import log
from rostra.runtime.observability.metrics import Metrics
from rostra.server.state.discovery.catalog import Deregister, NodeServices, Register
from rostra.server.state.discovery.health import NodeChecks
from rostra.server.state.engine.rows import CheckRow, NodeRow, ServiceRow
from rostra.wire.errors import Denied, NoLeader, NotFound
from tests.support.agent.anti_entropy import IDENTITY, NODE_ID, World, world
from tests.support.authorizers import Only
from tests.support.waiting import eventually

KNOWN = NodeRow("n", NODE_ID, "127.0.0.1", "dc1", {"lan": "127.0.0.1"}, {"rack": "1"}, 5, 6)


def picture(
    node: NodeRow | None = KNOWN, services: tuple[ServiceRow, ...] = (), checks: tuple[CheckRow, ...] = ()
) -> NodeView:
    return NodeView(node, {s.id: s for s in services}, {c.id: c for c in checks})


def commands(services: Any = (), checks: Any = (), catalog: NodeView | None = None, **options: Any) -> list[Any]:
    of_services = {s.id: s for s in services}
    of_checks = {c.id: c for c in checks}
    return [step.command for step in plan(IDENTITY, of_services, of_checks, catalog or picture(), **options)]


WEB = ServiceRow("n", "w1", "web", port=80, proxy={"upstreams": ({"destination_name": "b"},)})
CHECK = CheckRow("n", "c1", "c", "passing", service_id="w1", service_name="web")


def test_equal_views_need_no_writes() -> None:
    there = WEB._replace(create_index=7, modify_index=9, proxy={"upstreams": [{"destination_name": "b"}]})
    assert commands([WEB], [CHECK], picture(services=(there,), checks=(CHECK._replace(modify_index=9),))) == []


def test_missing_node_is_registered_first() -> None:
    first, second = commands([WEB], [CHECK], picture(node=None))
    assert first.node == "n"
    assert first.address == "127.0.0.1"
    assert first.node_id == NODE_ID
    assert first.skip_node_update is False
    assert first.service is None
    assert second.skip_node_update
    assert second.service["name"] == "web"
    assert [c["id"] for c in second.checks] == ["c1"]


def test_changed_address_or_meta_reregisters_node() -> None:
    assert [c.service for c in commands(catalog=picture(KNOWN._replace(address="9.9.9.9")))] == [None]
    assert [c.service for c in commands(catalog=picture(KNOWN._replace(meta={})))] == [None]


def test_ids_differing_by_case_are_written_once() -> None:
    first = ServiceRow("n", "App-1", "app", port=1)
    last = ServiceRow("n", "app-1", "app", port=2)
    checks = [CHECK._replace(id="C1", service_id="App-1"), CHECK._replace(id="c2", service_id="app-1")]
    (command,) = commands([first, last], checks, picture(services=(first,)))
    assert command.service["id"] == "app-1"
    assert [(c["id"], c["service_id"]) for c in command.checks] == [("C1", "app-1"), ("c2", "app-1")]
    there = tuple(check._replace(service_id="app-1") for check in checks)
    assert commands([first, last], checks, picture(services=(last,), checks=there)) == []


def test_changed_check_is_written_without_service() -> None:
    there = picture(services=(WEB,), checks=(CHECK._replace(status="critical"),))
    (command,) = commands([WEB], [CHECK], there)
    assert command.service is None
    assert [c["status"] for c in command.checks] == ["passing"]


def test_deferred_output_waits_but_status_does_not() -> None:
    there = picture(services=(WEB,), checks=(CHECK,))
    changed = CHECK._replace(output="new")
    assert commands([WEB], [changed], there, deferred=frozenset({"c1"})) == []
    assert len(commands([WEB], [changed], there)) == 1
    assert len(commands([WEB], [changed._replace(status="warning")], there, deferred=frozenset({"c1"}))) == 1


def test_unknown_rows_are_removed_except_serf_health() -> None:
    serf = CheckRow("n", "serfHealth", status="passing")
    stray = CheckRow("n", "stray")
    there = picture(services=(WEB,), checks=(CHECK, serf, stray))
    assert commands(catalog=there) == [Deregister("n", service_id="w1"), Deregister("n", check_id="stray")]


def test_a_server_leaves_the_service_consul_alone_and_a_client_does_not() -> None:
    consul = ServiceRow("n", "consul", "consul", port=8300)
    assert commands(catalog=picture(services=(consul,)), is_server=True) == []
    assert commands(catalog=picture(services=(consul,))) == [Deregister("n", service_id="consul")]


def test_tags_of_others_are_adopted_only_where_the_service_allows_it() -> None:
    tagged = WEB._replace(tags=("theirs",))
    allowing = WEB._replace(enable_tag_override=True)
    assert tags_to_adopt({"w1": WEB}, picture(services=(tagged,))) == {}
    assert tags_to_adopt({"w1": allowing}, picture(services=(tagged,))) == {"w1": ("theirs",)}
    assert tags_to_adopt({"w1": allowing}, picture()) == {}


# -- the loop ---------------------------------------------------------------------------------------------------------


async def test_the_node_and_its_services_appear_in_the_catalog() -> None:
    async with world() as w:
        await eventually(lambda: ("",) in w.servers.rows(NodeServices("n")))
        await w.local.register_service({"Name": "web", "Port": 80, "Check": {"TTL": "1h"}})
        await eventually(lambda: "web" in w.services(), within_s=0.5)
        assert w.checks() == {"service:web": "critical"}
        await w.local.set_ttl_status("service:web", "passing")
        await eventually(lambda: w.checks() == {"service:web": "passing"}, within_s=0.5)
        await w.local.deregister_service("web")
        await eventually(lambda: not w.services() and not w.checks(), within_s=0.5)


async def test_ttl_expiry_is_synced_one_ttl_after_an_outage_but_a_reported_failure_at_once() -> None:
    async with world() as w:
        w.local.has_acls = True
        w.local.contact.since_outage_s = lambda: 0.0
        for name in ("silent", "failing"):
            await w.local.register_service({"Name": name, "Check": {"TTL": "4m", "Status": "passing"}})
        assert not await w.sync.settled(within_s=5.0)
        w.local.checks["service:silent"].ttl._expire()
        await w.local.set_ttl_status("service:failing", "critical")
        assert not await w.sync.settled(within_s=5.0)
        assert w.checks() == {"service:silent": "passing", "service:failing": "critical"}
        w.local.contact.since_outage_s = lambda: 241.0
        await eventually(lambda: w.checks()["service:silent"] == "critical")


async def test_a_catalog_that_agrees_is_not_written_to() -> None:
    async with world() as w:
        await w.local.register_service({"Name": "web", "Connect": {"SidecarService": {}}})
        await eventually(lambda: w.local.checks["service:web-sidecar-proxy:1"].row.output)  # that is a change, too
        assert not await w.sync.settled(within_s=5.0)
        written = len(w.servers.written)
        w.sync.trigger()
        assert not await w.sync.settled(within_s=5.0)
        assert len(w.servers.written) == written


async def test_a_service_that_the_catalog_loses_comes_back_within_a_second() -> None:
    async with world() as w:
        await w.local.register_service({"Name": "web", "Check": {"TTL": "1h"}})
        assert not await w.sync.settled(within_s=5.0)
        w.servers.apply(Deregister("n", service_id="web"))
        await eventually(lambda: "web" in w.services() and "service:web" in w.checks(), within_s=1.0)


async def test_own_write_takes_one_round_and_a_foreign_one_is_repaired(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    monkeypatch.setattr(anti_entropy, "time", clock)
    monkeypatch.setattr("rostra.agent.registration.catalog_view.time", clock)
    async with world() as w:
        assert not await w.sync.settled(within_s=30.0)
        watch = w.results.live(NodeChecks("n"))
        await eventually(lambda: w.results.live(NodeServices("n")).rows and not w.sync._wake.is_set())
        rounds = AsyncMock(wraps=w.sync._round)
        monkeypatch.setattr(w.sync, "_round", rounds)

        await w.local.register_service({"Name": "web", "Check": {"TTL": "1h"}})
        await eventually(lambda: "service:web" in watch.rows)
        clock.now += 1
        await eventually(lambda: w.sync._written.due_at() is None)
        assert rounds.call_count == 1

        w.servers.apply(Deregister("n", check_id="service:web"))
        await eventually(w.sync._written.due_at)
        assert w.checks()
        w.servers.apply(Deregister("n", check_id="service:web"))  # while the repair overrides the watches
        clock.now += 1
        await eventually(w.checks)


@pytest.mark.parametrize("watches_are_first", [False, True])
async def test_registration_and_deregistration_take_one_round_and_one_write_each(
    monkeypatch: pytest.MonkeyPatch, watches_are_first: bool
) -> None:
    monkeypatch.setattr("rostra.agent.registration.catalog_view.WATCH_LAG_S", 600.0)
    async with world() as w:
        services, checks = await idle_watches(w)
        rounds = AsyncMock(wraps=w.sync._round)
        monkeypatch.setattr(w.sync, "_round", rounds)
        w.servers.written.clear()
        write = w.servers.write

        def watches_agree() -> bool:
            return (("s", "web") in services.rows) == ("service:web" in checks.rows) == ("web" in w.services())

        async def write_with_late_result(command: Any, **options: Any) -> None:
            await write(command, **options)
            await eventually(watches_agree)

        if watches_are_first:
            monkeypatch.setattr(w.servers, "write", write_with_late_result)

        await w.local.register_service({"Name": "web", "Check": {"TTL": "1h"}})
        assert await w.sync.settled("web", within_s=60) == ""
        await eventually(lambda: watches_agree() and not w.sync._wake.is_set())
        await w.local.deregister_service("web")
        assert await w.sync.settled("web", within_s=60) == ""
        await eventually(lambda: watches_agree() and not w.sync._wake.is_set())

        assert [command.kind for command in w.servers.written] == ["catalog.register", "catalog.deregister"]
        assert rounds.call_count == 2


async def test_foreign_change_during_a_write_is_repaired_without_a_timer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rostra.agent.registration.catalog_view.WATCH_LAG_S", 600.0)
    async with world() as w:
        services, _ = await idle_watches(w)
        write = w.servers.write

        async def write_beside_another_client(command: Any, **options: Any) -> None:
            await write(command, **options)
            if isinstance(command, Register):
                w.servers.apply(Register("n", skip_node_update=True, service={"name": "stray"}))
                await eventually(lambda: ("s", "stray") in services.rows)

        monkeypatch.setattr(w.servers, "write", write_beside_another_client)
        await w.local.register_service({"Name": "web"})

        await eventually(lambda: w.servers.written[-1] == Deregister("n", service_id="stray"))
        assert w.services().keys() == {"web"}


async def idle_watches(w: World) -> tuple[Any, Any]:
    """Wait until the node is registered and no round is due. Return the watches of its services and checks."""
    assert await w.sync.settled(within_s=60) == ""
    services = w.results.live(NodeServices("n"))
    await eventually(lambda: services.rows and not w.sync._wake.is_set())
    return services, w.results.live(NodeChecks("n"))


async def test_a_whole_node_that_the_catalog_loses_comes_back() -> None:
    async with world() as w:
        await w.local.register_service({"Name": "web"})
        assert not await w.sync.settled(within_s=5.0)
        w.servers.apply(Deregister("n"))
        await eventually(lambda: "web" in w.services(), within_s=1.0)


async def test_a_foreign_service_on_this_node_is_removed_and_serf_health_stays() -> None:
    async with world() as w:
        await eventually(lambda: ("",) in w.servers.rows(NodeServices("n")))
        serf = {"id": "serfHealth", "status": "passing"}
        w.servers.apply(Register("n", skip_node_update=True, checks=(serf,)))
        w.servers.apply(Register("n", skip_node_update=True, service={"id": "stray", "name": "stray"}))
        await eventually(lambda: not w.services(), within_s=1.0)
        assert w.checks() == {"serfHealth": "passing"}


async def test_a_new_registration_brings_its_own_tags_where_others_may_change_them() -> None:
    async with world() as w:
        for tags in (["a", "b"], [], ["c"]):
            await w.local.register_service({"Name": "free", "EnableTagOverride": True, "Tags": tags})
            assert await w.sync.settled() == ""
            assert w.services()["free"].tags == w.local.services["free"].row.tags == tuple(tags)


async def test_no_writes_while_writing_lock_is_held() -> None:
    async with world() as w:
        await w.local.register_service({"Name": "web"})
        assert await w.sync.settled() == ""
        async with w.sync.writing:
            w.servers.apply(Deregister("n"))
            w.sync.trigger()
            assert await w.sync.settled(within_s=0.05) != ""
            assert w.services() == {}
        await eventually(lambda: "web" in w.services())


async def test_tags_written_by_others_stay_where_the_service_allows_it() -> None:
    async with world() as w:
        await w.local.register_service({"Name": "free", "EnableTagOverride": True})
        await w.local.register_service({"Name": "fixed"})
        assert not await w.sync.settled(within_s=5.0)
        for name in ("free", "fixed"):
            row = {**w.services()[name]._asdict(), "tags": ("theirs",)}
            service = {k: v for k, v in row.items() if k not in ("node", "create_index", "modify_index")}
            w.servers.apply(Register("n", skip_node_update=True, service=service))
        await eventually(lambda: w.services()["fixed"].tags == () and w.local.services["free"].row.tags == ("theirs",))
        assert w.services()["free"].tags == ("theirs",)


async def test_changes_are_synced_after_reconnect() -> None:
    async with world() as w:
        await eventually(lambda: ("",) in w.servers.rows(NodeServices("n")))
        w.servers.disconnect()
        await w.local.register_service({"Name": "web"})
        assert not w.services()
        w.servers.reconnect()
        await eventually(lambda: "web" in w.services())


async def test_a_refused_registration_does_not_hold_up_the_others_and_is_tried_again() -> None:
    async with world() as w:
        await w.local.register_service({"Name": "old"})
        assert not await w.sync.settled(within_s=5.0)
        w.servers.refuse["catalog.deregister"] = Denied("no")
        await w.local.deregister_service("old")
        await w.local.register_service({"Name": "new"})
        await eventually(lambda: "new" in w.services())
        assert "old" in w.services()
        w.servers.refuse.clear()
        await eventually(lambda: set(w.services()) == {"new"})


async def test_missing_leader_is_logged_once(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    told = io.StringIO()
    attempts = []
    log.configure("warn", stream=told)
    try:
        async with world() as w:
            await eventually(lambda: ("",) in w.servers.rows(NodeServices("n")))

            async def write(command: Any, **_: Any) -> None:
                attempts.append(command)
                raise NoLeader

            monkeypatch.setattr(w.servers, "write", write)
            await w.local.register_service({"Name": "web"})
            await eventually(lambda: len(attempts) >= 4)
            assert told.getvalue().count("cannot update the catalog") == 1
    finally:
        log.configure("info")


# -- who waits for the catalog -----------------------------------------------------------------------------------------


async def test_an_agent_whose_token_is_refused_waits_before_it_tries_again(monkeypatch: pytest.MonkeyPatch) -> None:
    async with world() as w:
        assert await w.sync.settled(within_s=60) == ""
        w.sync.retry_s = 600
        tries = 0
        run_round = w.sync._round

        async def count(watches: Any) -> None:
            nonlocal tries
            tries += 1
            await run_round(watches)

        monkeypatch.setattr(w.sync, "_round", count)
        w.servers.refuse["catalog.node"] = w.servers.refuse["catalog.register"] = Denied("ACL not found")
        w.sync.tokens.agent = "unknown"
        w.sync.trigger()
        await eventually(w.sync.refusals)
        tries = 0
        for _ in range(500):
            await asyncio.sleep(0)
        assert tries < 20
        w.servers.refuse.clear()
        await w.local.register_service({"Name": "web"})
        await eventually(lambda: "web" in w.services())


async def test_sync_counts_as_failing_while_the_agent_token_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    async with world() as w:
        metrics = Metrics()
        w.sync.measure(metrics)

        def failing_s() -> float:
            return dict(metrics.gauges())["consul.sync.failing_seconds", ()]

        async def refuse(*_: Any, **__: Any) -> None:
            raise Denied("ACL not found")

        monkeypatch.setattr(w.sync.results, "fetch", refuse)
        w.sync.tokens.agent = "unknown"
        w.sync.trigger()
        await eventually(failing_s)
        assert await w.sync.settled(within_s=60) == ""
        assert failing_s()
        monkeypatch.undo()
        w.sync.tokens.agent = "known"
        w.sync.trigger()
        await eventually(lambda: not failing_s())


async def test_settled_waits_for_latest_change() -> None:
    async with world() as w:
        for _ in range(20):
            await w.local.register_service({"Name": "web", "Check": {"TTL": "1h"}})
            assert await w.sync.settled("web") == ""
            assert "web" in w.services()
            await w.local.set_ttl_status("service:web", "passing")
            assert await w.sync.settled("web") == ""
            assert w.checks() == {"service:web": "passing"}
            await w.local.deregister_service("web")
            assert await w.sync.settled("web") == ""
            assert not w.services()
            assert not w.checks()


@pytest.mark.parametrize("expected_lag_s", [0.0, 60.0])
async def test_lagging_watch_does_not_revert_writes(monkeypatch: pytest.MonkeyPatch, expected_lag_s: float) -> None:
    monkeypatch.setattr("rostra.agent.registration.catalog_view.WATCH_LAG_S", expected_lag_s)
    async with world() as w:
        assert await w.sync.settled() == ""
        services = w.results.live(NodeServices("n"))
        monkeypatch.setattr(services, "_take", lambda delta: None)  # from now on it is late
        for _ in range(3):
            await w.local.register_service({"Name": "web"})
            assert await w.sync.settled("web") == ""
            assert "web" in w.services()
            await w.local.deregister_service("web")
            assert await w.sync.settled("web") == ""
            assert not w.services()


async def test_unreadable_service_is_not_rewritten_and_is_eventually_removed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("rostra.agent.registration.catalog_view.WATCH_LAG_S", 0.0)
    async with world() as w:
        w.servers.reader = Only("n")
        assert await w.sync.settled(within_s=60) == ""
        written = len(w.servers.written)
        await w.local.register_service({"Name": "web", "Check": {"TTL": "1h"}})
        for _ in range(3):
            w.sync.trigger()
            assert await w.sync.settled(within_s=60) == ""
        assert len(w.servers.written) == written + 1

        w.servers.apply(Deregister("n", service_id="web"))
        w.sync._full_due = True
        w.sync.trigger()
        await eventually(w.services)

        w.sync._full_due = True
        await w.local.deregister_service("web")
        await eventually(lambda: not w.services() and not w.checks())


async def test_concurrent_changes_share_next_round() -> None:
    async with world() as w:
        assert await w.sync.settled() == ""
        rounds = 0
        compare = w.sync._compare

        async def counted(catalog: NodeView, **options: Any) -> bool:
            nonlocal rounds
            rounds += 1
            return await compare(catalog, **options)

        w.sync._compare = counted  # type: ignore[method-assign]

        async def register(i: int) -> str:
            await w.local.register_service({"Name": f"s{i}"})
            return await w.sync.settled(f"s{i}")

        assert await asyncio.gather(*(register(i) for i in range(64))) == [""] * 64
        assert len(w.services()) == 64
        assert rounds <= 8


async def test_refusal_is_returned_to_affected_callers() -> None:
    async with world() as w:
        await w.local.register_service({"Name": "old"})
        assert await w.sync.settled("old") == ""
        w.servers.refuse["catalog.deregister"] = Denied("no deregistering here")
        await w.local.deregister_service("old")
        assert "no deregistering here" in await w.sync.settled("old")
        await w.local.register_service({"Name": "new"})
        assert await w.sync.settled("new") == ""
        assert "new" in w.services()


async def test_refusal_names_the_token() -> None:
    async with world() as w:
        await w.sync.tokens.give("default", "a")
        assert await w.sync.settled(within_s=60) == ""
        w.servers.refuse["catalog.register"] = Denied("no")
        await w.local.register_service({"Name": "web"})
        await w.local.register_service({"Name": "db"}, token="b")
        assert "no (this agent's acl.tokens.default decided)" in await w.sync.settled("web", within_s=60)
        assert "no (the token of the registration of db decided)" in await w.sync.settled("db", within_s=60)


async def test_without_servers_only_first_caller_waits() -> None:
    async with world() as w:
        assert await w.sync.settled() == ""
        w.servers.disconnect()
        await w.local.register_service({"Name": "web"})
        assert await w.sync.settled("web", within_s=1)
        async with asyncio.timeout(25):  # if each waited, they would take 50 s
            for i in range(50):
                await w.local.register_service({"Name": f"s{i}"})
                assert await w.sync.settled(f"s{i}", within_s=1)
        w.servers.reconnect()
        await eventually(lambda: len(w.services()) == 51)
        await w.local.deregister_service("web")
        assert await w.sync.settled("web") == ""


async def test_cancelled_waiter_is_cleaned_up() -> None:
    async with world() as w:
        assert await w.sync.settled() == ""
        w.servers.disconnect()
        await w.local.register_service({"Name": "web"})
        waiting = asyncio.ensure_future(w.sync.settled("web", within_s=30.0))
        await eventually(lambda: w.sync._waiting)
        waiting.cancel()
        await eventually(lambda: not w.sync._waiting)


async def test_no_round_begins_while_a_write_of_the_last_one_is_under_way(monkeypatch: pytest.MonkeyPatch) -> None:
    async with world() as w:
        assert await w.sync.settled() == ""
        held = asyncio.Event()
        release = asyncio.Event()
        order = []
        plain = w.servers.write

        async def write(command: Any, **options: Any) -> Any:
            name = (command.service or {}).get("name") if isinstance(command, Register) else command.service_id
            if name == "slow" and not release.is_set():
                held.set()
                await release.wait()
            if name == "lost" and not release.is_set():
                raise NoLeader
            order.append((command.kind, name))
            return await plain(command, **options)

        monkeypatch.setattr(w.servers, "write", write)
        for name in ("slow", "lost"):
            await w.local.register_service({"Name": name})
        await held.wait()
        await w.local.deregister_service("slow")
        release.set()
        assert await w.sync.settled("slow") == ""
        await eventually(lambda: set(w.services()) == {"lost"})
        assert order[-1] != ("catalog.register", "slow")


async def test_a_refusal_is_still_reported_after_changes_of_other_services(monkeypatch: pytest.MonkeyPatch) -> None:
    async with world() as w:
        w.sync.retry_s = 600
        await w.local.register_service({"Name": "web", "Checks": [{"TTL": "1h"}, {"TTL": "1h"}]})
        assert await w.sync.settled("web", within_s=60) == ""
        w.servers.refuse["catalog.register"] = Denied("no")
        await w.local.set_ttl_status("service:web:1", "passing")
        assert "no" in await w.sync.settled("web", within_s=60)
        w.servers.refuse.clear()
        await w.local.register_service({"Name": "db"})
        assert await w.sync.settled("db", within_s=60) == ""
        assert "no" in await w.sync.settled("web", within_s=60)
        await w.local.set_ttl_status("service:web:2", "passing")  # the refused check is retried with its service
        assert await w.sync.settled("web", within_s=60) == ""
        assert w.checks() == {"service:web:1": "passing", "service:web:2": "passing"}


async def test_refused_instance_whose_check_cannot_be_failed_is_deregistered_once_it_is_critical() -> None:
    async with world() as w:
        await w.local.register_service({"Name": "web", "Check": {"TTL": "1h", "Status": "passing"}})
        assert await w.sync.settled(within_s=60) == ""
        w.servers.refuse["catalog.register"] = Denied("no")
        await w.local.set_ttl_status("service:web", "warning")
        assert await w.sync.settled("web", within_s=60)
        assert [one.state for one in w.sync.refusals()] == ["outdated"]
        await w.local.set_ttl_status("service:web", "critical")
        await eventually(lambda: [one.state for one in w.sync.refusals()] == ["absent"])
        assert w.services() == {}
        w.servers.refuse.clear()
        await eventually(lambda: w.checks() == {"service:web": "critical"})


async def test_a_foreign_service_in_another_spelling_of_one_just_removed_is_removed_too() -> None:
    async with world() as w:
        await w.local.register_service({"Name": "web"})
        assert await w.sync.settled(within_s=60) == ""
        await w.local.deregister_service("web")
        assert await w.sync.settled(within_s=60) == ""
        w.servers.apply(Register("n", skip_node_update=True, service={"name": "WEB"}))
        await eventually(lambda: not w.services())


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
async def test_catalog_converges_after_random_changes_without_a_full_round(
    monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    monkeypatch.setattr("rostra.agent.registration.catalog_view.WATCH_LAG_S", 0.01)
    choose = random.Random(seed).choice
    async with world() as w:
        assert await w.sync.settled(within_s=60) == ""
        local = w.local
        apply = w.servers.apply

        async def in_catalog(command: Any) -> None:
            apply(command)

        for _ in range(150):
            service = choose("abc")
            check = choose("wxyz")
            status = choose(("passing", "critical"))
            ttl = {"CheckID": check, "TTL": "1h"}
            foreign = {"id": choose((check, check.upper())), "status": status}
            change, *arguments = choose(
                (
                    (local.register_service, {"Name": service, "Tags": [status], "Check": ttl}),
                    (local.register_check, {"Name": check, "ServiceID": choose(("", service)), **ttl}),
                    (local.deregister_service, service),
                    (local.deregister_check, check),
                    (local.set_ttl_status, check, status),
                    (local.service_maintenance, service, status == "critical"),
                    (in_catalog, Deregister("n", service_id=service)),
                    (in_catalog, Deregister("n", check_id=check)),
                    (in_catalog, Register("n", skip_node_update=True, service={"name": service.upper()})),
                    (in_catalog, Register("n", skip_node_update=True, checks=(foreign,))),
                )
            )
            with suppress(NotFound):
                await change(*arguments)
            for _ in range(choose((0, 1, 3, 20))):
                await asyncio.sleep(0)

        def agrees() -> bool:
            catalog = NodeView.of(w.servers.rows(NodeServices("n")), w.servers.rows(NodeChecks("n")))
            ours = ({i: one.row for i, one in kind.items()} for kind in (local.services, local.checks))
            return not plan(IDENTITY, *ours, catalog)

        await eventually(agrees)

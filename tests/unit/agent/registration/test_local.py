import asyncio
import io
import socket
import stat
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from rostra.acl.policy_authorizer import PolicyAuthorizer
from rostra.acl.rules import Grant
from rostra.agent.checks import flaps
from rostra.agent.config import Config
from rostra.agent.definitions.definition import Scripts, ScriptsDisabled
from rostra.agent.registration import check_runner
from rostra.agent.registration.local import LocalAgent
from rostra.agent.registration.sidecar_ports import port_is_busy_here
from rostra.runtime.observability import log
from rostra.wire.errors import BadRequest, Conflict, Denied, NotFound
from tests.support.agent.local_state import agent, statuses
from tests.support.ports import kept_port
from tests.support.waiting import eventually


@asynccontextmanager
async def listening() -> AsyncIterator[str]:
    server = await asyncio.start_server(lambda r, w: w.close(), "127.0.0.1", 0)
    host, port = server.sockets[0].getsockname()
    try:
        yield f"{host}:{port}"
    finally:
        server.close()


def output(local: LocalAgent, check_id: str) -> str:
    return local.checks[check_id].row.output


async def test_a_service_comes_with_its_checks_and_leaves_with_them() -> None:
    async with agent() as local:
        await local.register_service({"Name": "web", "ID": "w1", "Port": 80, "Check": {"TTL": "10s"}})
        assert local.services["w1"].row.node == "n"
        assert statuses(local) == {"service:w1": "critical"}
        await local.deregister_service("w1")
        assert not local.services
        assert not local.checks
        with pytest.raises(NotFound):
            await local.deregister_service("w1")


async def test_refusal_is_no_unhandled_error_if_its_caller_has_left() -> None:
    unhandled = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: unhandled.append(context))
    async with agent() as local:
        async with local._change("service absent"):
            caller = asyncio.create_task(local.deregister_service("absent"))
            await asyncio.sleep(0)
            caller.cancel()
            await asyncio.wait([caller])
        await eventually(lambda: not local._ongoing)
    assert unhandled == []


async def test_a_new_check_runs_at_once() -> None:
    async with agent() as local, listening() as address:
        await local.register_service({"Name": "web", "Check": {"TCP": address, "Interval": "1h"}})
        await eventually(lambda: statuses(local) == {"service:web": "passing"}, within_s=1.0)


async def test_a_service_that_listens_only_after_its_registration_is_seen_soon() -> None:
    async with agent() as local:
        with socket.socket() as reserved:
            reserved.bind(("127.0.0.1", 0))
            port = reserved.getsockname()[1]
            await local.register_service({"Name": "web", "Check": {"TCP": f"127.0.0.1:{port}", "Interval": "1h"}})
            await eventually(lambda: "refused" in output(local, "service:web"))
            reserved.listen()
            await eventually(lambda: statuses(local) == {"service:web": "passing"}, within_s=3.0)


async def test_status_change_is_announced() -> None:
    async with agent() as local, listening() as address:
        seen: list[dict[str, str]] = []
        local.on_change(lambda: seen.append(statuses(local)))
        await local.register_service({"Name": "web", "Check": {"TCP": address, "Interval": "1h"}})
        await eventually(lambda: seen and seen[-1] == {"service:web": "passing"})


async def test_ttl_check_expires_with_last_output() -> None:
    async with agent() as local:
        await local.register_check({"Name": "alive", "TTL": "50ms"})
        await local.set_ttl_status("alive", "passing", "good")
        assert statuses(local) == {"alive": "passing"}
        await eventually(lambda: statuses(local) == {"alive": "critical"})
        assert output(local, "alive") == "TTL expired (last output before timeout follows): good"


async def test_long_output_is_truncated_once() -> None:
    async with agent() as local:
        await local.register_check({"Name": "alive", "TTL": "1h"})
        await local.set_ttl_status("alive", "passing", 5000 * "x")
        assert output(local, "alive") == 4096 * "x" + " ... (captured 4096 of 5000 bytes)"


async def test_only_ttl_check_accepts_status_update() -> None:
    async with agent() as local:
        await local.register_check({"Name": "port", "TCP": "127.0.0.1:1", "Interval": "1h"})
        with pytest.raises(NotFound, match='CheckID "port" does not have associated TTL'):
            await local.set_ttl_status("port", "passing")


async def test_reregistration_keeps_status_and_running_check() -> None:
    async with agent() as local:
        definition = {"Name": "web", "Check": {"TTL": "1h"}}
        await local.register_service(definition)
        await local.set_ttl_status("service:web", "passing", "fine")
        running = local.checks["service:web"]
        await local.register_service(definition)
        assert local.checks["service:web"] is running
        await local.register_service({"Name": "web", "Tags": ["new"], "Check": {"TTL": "2h"}})
        check = local.checks["service:web"]
        assert check is not running
        assert check.row.status == "passing"
        assert check.row.output == "fine"
        assert check.row.service_tags == ("new",)


async def test_omitted_checks_stay_unless_replaced() -> None:
    async with agent() as local:
        await local.register_service({"Name": "web", "Checks": [{"CheckID": "a", "TTL": "1h"}]})
        await local.service_maintenance("web", True)
        await local.register_service({"Name": "web", "Checks": [{"CheckID": "b", "TTL": "1h"}]})
        assert set(local.checks) == {"a", "b", "_service_maintenance:web"}
        await local.register_service(
            {"Name": "web", "Check": {"CheckID": "c", "TTL": "1h"}}, replace_existing_checks=True
        )
        assert set(local.checks) == {"c", "_service_maintenance:web"}


async def test_a_preview_names_what_a_registration_would_change_and_changes_nothing() -> None:
    async with agent() as local:
        web = {"Name": "web", "Port": 80, "Check": {"TTL": "1h"}, "Connect": {"SidecarService": {}}}
        new = await local.preview_service(web, token="t")
        assert new[:2] == ["service web", "check service:web"]
        assert "service web-sidecar-proxy" in new
        assert not local.services
        await local.register_service(web, token="t")
        assert await local.preview_service(web, token="t") == []
        other = {**web, "Port": 81, "Check": {"TTL": "2h"}}
        assert "port of service web" in (changes := await local.preview_service(other, token="t"))
        assert "check service:web" in changes
        bare = {"Name": "web", "Port": 80}
        assert await local.preview_service(bare, token="t") == []
        assert await local.preview_service(bare, token="t", replace_existing_checks=True) == ["check service:web"]
        assert local.services["web"].row.port == 80


async def test_a_check_for_an_unknown_service_is_refused() -> None:
    async with agent() as local:
        with pytest.raises(NotFound, match='ServiceID "zz" does not exist'):
            await local.register_check({"Name": "a", "TTL": "1s", "ServiceID": "zz"})


async def test_scripts_run_only_where_they_are_allowed() -> None:
    definition = {"Name": "s", "Args": ["true"], "Interval": "1h"}
    async with agent() as local:
        with pytest.raises(ScriptsDisabled, match="Scripts are disabled on this agent from remote calls"):
            await local.register_check(definition)
    async with agent(scripts=Scripts(local=True)) as local:
        with pytest.raises(ScriptsDisabled):
            await local.register_check(definition)
        await local.register_check(definition, from_file=True)
        await eventually(lambda: statuses(local) == {"s": "passing"})
    async with agent(scripts=Scripts(remote=True)) as local:
        await local.register_check(definition)
        await eventually(lambda: statuses(local) == {"s": "passing"})


@pytest.mark.parametrize("is_inline", [True, False])
async def test_stored_script_check_is_critical_while_scripts_are_disabled(tmp_path: Path, is_inline: bool) -> None:
    check = {"CheckID": "s", "Name": "s", "Args": ["true"], "Interval": "1h", "DeregisterCriticalServiceAfter": "1m"}
    async with agent(tmp_path, scripts=Scripts(remote=True)) as local:
        await local.register_service({"Name": "web", "Checks": [check] if is_inline else []})
        if not is_inline:
            await local.register_check(check | {"ServiceID": "web"})
        await eventually(lambda: statuses(local) == {"s": "passing"})

    async with agent(tmp_path) as local:
        await local.register_service({"Name": "web", "Tags": ["new"]})
        assert statuses(local) == {"s": "critical"}
        assert "enable_script_checks" in output(local, "s")
        assert local.checks["s"].task is None
        assert local.checks["s"].critical_since is None  # so its service stays

    async with agent(tmp_path, scripts=Scripts(remote=True)) as local:
        await eventually(lambda: statuses(local) == {"s": "passing"})

    async with agent(tmp_path, scripts=Scripts(local=True)) as local:
        await local.register_check(check | {"ServiceID": "web"}, from_file=True)
        await eventually(lambda: statuses(local) == {"s": "passing"})


async def test_service_write_does_not_allow_script_checks() -> None:
    web = PolicyAuthorizer(frozenset({Grant("service", "web", False, "write")}))
    operator = PolicyAuthorizer(web.grants | {Grant("agent", "", True, "write")})
    program = {"Args": ["true"], "Interval": "1h"}
    checked = {"Name": "web", "Check": program}
    async with agent(scripts=Scripts(remote=True)) as local:
        with pytest.raises(Denied, match="Missing agent:write on"):
            await local.register_service(checked, can=web)
        await local.register_service({"Name": "web"}, can=web)
        with pytest.raises(Denied, match="Missing agent:write on"):
            await local.register_check({**program, "Name": "c", "ServiceID": "web"}, can=web)
        await local.register_service(checked, can=operator)
        assert len(local.checks) == 1


async def test_maintenance_is_a_critical_check_with_the_reason() -> None:
    async with agent() as local:
        await local.register_service({"Name": "web", "Tags": ["t"]})
        await local.service_maintenance("web", True, "broken")
        row = local.checks["_service_maintenance:web"].row
        assert row.status == "critical"
        assert row.notes == "broken"
        assert row.service_name == "web"
        assert row.service_tags == ("t",)
        await local.service_maintenance("web", False)
        await local.node_maintenance(True)
        assert "no reason was provided" in local.checks["_node_maintenance"].row.notes
        await local.node_maintenance(False)
        assert not local.checks
        with pytest.raises(NotFound, match='No service registered with ID "nope"'):
            await local.service_maintenance("nope", True)


async def test_output_alone_is_announced_at_once_and_then_not_before_the_interval() -> None:
    async with agent(check_update_interval_s=0.2) as local:
        await local.register_check({"Name": "a", "TTL": "1h", "Status": "passing"})
        calls: list[str] = []
        local.on_change(lambda: calls.append(output(local, "a")))
        await local.set_ttl_status("a", "passing", "one")
        await local.set_ttl_status("a", "passing", "two")
        await local.set_ttl_status("a", "passing", "three")
        assert calls == ["one"]
        assert local.deferred_outputs() == {"a"}
        await eventually(lambda: calls == ["one", "three"])
        assert not local.deferred_outputs()


async def test_status_change_is_announced_despite_deferred_output() -> None:
    async with agent() as local:
        await local.register_check({"Name": "a", "TTL": "1h", "Status": "passing"})
        await local.set_ttl_status("a", "passing", "one")
        await local.set_ttl_status("a", "passing", "two")
        calls: list[str] = []
        local.on_change(lambda: calls.append(output(local, "a")))
        await local.set_ttl_status("a", "warning", "three")
        assert calls == ["three"]
        assert not local.deferred_outputs()


async def test_an_alias_follows_its_service() -> None:
    async with agent() as local:
        await local.register_check({"Name": "mirror", "AliasService": "web"})
        assert output(local, "mirror") == "Service web could not be found on node n"
        await local.register_service({"Name": "web", "Check": {"TTL": "1h"}})
        assert output(local, "mirror") == "Aliased check \"Service 'web' check\" failing: "
        await local.set_ttl_status("service:web", "passing")
        assert statuses(local)["mirror"] == "passing"
        await local.deregister_service("web")
        assert statuses(local)["mirror"] == "critical"


async def test_thresholds_do_not_keep_an_alias_from_following() -> None:
    async with agent() as local:
        await local.register_service({"Name": "web", "Check": {"TTL": "1h", "Status": "passing"}})
        thresholds = {"FailuresBeforeCritical": 9, "SuccessBeforePassing": 9}
        await local.register_check({"Name": "mirror", "AliasService": "web", **thresholds})
        for status in ("passing", "critical", "passing"):
            await local.set_ttl_status("service:web", status)
            assert statuses(local)["mirror"] == status


async def test_mutual_aliases_converge() -> None:
    async with agent() as local:
        await local.register_service({"Name": "a", "Check": {"AliasService": "b"}})
        await local.register_service({"Name": "b", "Check": {"AliasService": "a"}})
        assert set(statuses(local).values()) == {"critical"}


async def test_a_service_that_is_critical_for_too_long_is_deregistered(monkeypatch: pytest.MonkeyPatch) -> None:
    async with agent() as local:
        check = {"TTL": "1h", "DeregisterCriticalServiceAfter": "1s"}
        await local.register_service({"Name": "web", "Check": check})
        await local.set_ttl_status("service:web", "critical")
        await local.reap_critical()
        assert "web" in local.services  # the least time is a minute
        since = local.checks["service:web"].critical_since
        assert since is not None
        local.checks["service:web"].critical_since = since - 61
        local.contact.since_outage_s = lambda: 59.0
        await local.reap_critical()
        assert "web" in local.services  # the outage of the servers may have caused the failure
        local.contact.since_outage_s = lambda: 61.0
        await local.reap_critical()
        assert not local.services


# -- sidecars ---------------------------------------------------------------------------------------------------------


def with_sidecar(name: str, **sidecar: Any) -> dict[str, Any]:
    return {"Name": name, "Port": 80, "Connect": {"SidecarService": sidecar}}


async def test_a_sidecar_gets_a_port_a_listener_check_and_an_alias() -> None:
    async with agent(bind_address="127.0.0.9") as local:
        await local.register_service(with_sidecar("web"))
        proxy = local.services["web-sidecar-proxy"]
        assert proxy.row.port == 21000
        assert proxy.sidecar_of == "web"
        listener = local.checks["service:web-sidecar-proxy:1"].spec
        alias = local.checks["service:web-sidecar-proxy:2"].spec
        assert listener is not None
        assert listener.name == "Connect Sidecar Listening"
        assert listener.tcp == "127.0.0.9:21000"
        assert listener.interval_s == 10.0
        assert alias is not None
        assert alias.name == "Connect Sidecar Aliasing web"
        assert alias.alias_service == "web"


@pytest.mark.parametrize(
    ("inherits", "supervise", "own", "expected"),
    [
        (True, False, "", "127.0.0.5"),
        (True, False, "127.0.0.6", "127.0.0.6"),
        (True, True, "", ""),
        (False, False, "", ""),
    ],
)
async def test_sidecar_that_others_run_inherits_the_address(inherits, supervise, own, expected) -> None:
    sidecar = {"Address": own, "Proxy": {"Config": {"supervise": supervise}}}
    async with agent(bind_address="127.0.0.9", inherits_address=inherits) as local:
        await local.register_service({"Name": "z", "Address": "127.0.0.5", "Connect": {"SidecarService": sidecar}})
        assert local.services["z-sidecar-proxy"].row.address == expected
        assert local.checks["service:z-sidecar-proxy:1"].spec.tcp == f"{expected or '127.0.0.9'}:21000"


async def test_a_sidecar_leaves_with_its_service() -> None:
    async with agent() as local:
        await local.register_service(with_sidecar("web"))
        await local.deregister_service("web")
        assert not local.services
        assert not local.checks


async def test_ports_of_sidecars_skip_those_that_are_used_or_busy_and_are_kept() -> None:
    async with agent(port_is_busy=lambda address, port: port == 21001) as local:
        await local.register_service({"Name": "other", "Port": 21000})
        await local.register_service(with_sidecar("a"))
        await local.register_service(with_sidecar("b"))
        await local.register_service(with_sidecar("a"))
        ports = {i: s.row.port for i, s in local.services.items() if s.sidecar_of}
        assert ports == {"a-sidecar-proxy": 21002, "b-sidecar-proxy": 21003}


async def test_a_port_that_something_listens_on_is_busy() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        async with agent(sidecar_ports=(port, port), port_is_busy=port_is_busy_here) as local:
            with pytest.raises(Conflict, match="no free port for a sidecar"):
                await local.register_service(with_sidecar("web"))


# -- restarts ---------------------------------------------------------------------------------------------------------


async def test_everything_registered_survives_a_restart(tmp_path: Path) -> None:
    async with agent(tmp_path) as local:
        web = with_sidecar("web", Checks=[{"TTL": "2h"}])
        await local.register_service({**web, "Meta": {"a": "b"}, "Token": "t", "Check": {"TTL": "1h"}})
        await local.register_check({"Name": "disk", "TTL": "1h"})
        await local.service_maintenance("web", True, "why")
        await local.node_maintenance(True, "why")
        await local.set_ttl_status("service:web", "passing", "fine")
        services = {i: s.row for i, s in local.services.items()}
        checks = {i: c.row for i, c in local.checks.items()}
        specs = {i: c.spec for i, c in local.checks.items()}
    async with agent(tmp_path) as local:
        assert {i: s.row for i, s in local.services.items()} == services
        assert {i: c.row for i, c in local.checks.items()} == checks
        assert {i: c.spec for i, c in local.checks.items()} == specs
        assert local.services["web"].token == "t"
        assert local.services["web-sidecar-proxy"].sidecar_of == "web"


async def test_stored_check_of_unknown_type_is_critical_and_not_run(
    tmp_path: Path,
) -> None:
    ran = tmp_path / "ran"
    async with agent(tmp_path) as local:
        check = {"HTTP": "http://127.0.0.1:1", "Interval": "1h"}
        await local.register_service({"Name": "web", "Port": 80, "Check": check})
        await local.register_check({"Name": "alone", **check})
    newer = 0  # a newer version has left them, or somebody who writes to the data directory
    for file in tmp_path.glob("*/*.json"):
        text = file.read_text()
        if '"type":"http"' in text:
            text = text.replace('"type":"http"', '"type":"sctp"').replace('"args":[]', f'"args":["touch","{ran}"]')
            file.write_text(text)
            newer += 1
    assert newer == 2
    async with agent(tmp_path, scripts=Scripts(False, False)) as local:
        assert len(local.checks) == 2
        await eventually(lambda: all("of type 'sctp'" in c.row.output for c in local.checks.values()))
        assert {c.row.status for c in local.checks.values()} == {"critical"}
    assert not ran.exists()


async def test_a_sidecar_that_passed_has_time_to_listen_again_after_a_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    check_id = "service:web-sidecar-proxy:1"
    port = kept_port()
    with socket.create_server(("127.0.0.1", port)):
        async with agent(tmp_path, sidecar_ports=(port, port)) as local:
            await local.register_service(with_sidecar("web"))
            await eventually(lambda: local.checks[check_id].row.status == "passing")
    monkeypatch.setattr(check_runner, "SIDECAR_SETTLES_S", 1.0)
    began = time.monotonic()
    async with agent(tmp_path, sidecar_ports=(port, port)) as local:
        assert local.checks[check_id].row.status == "passing"
        await eventually(lambda: local.checks[check_id].row.status == "critical")
        assert time.monotonic() - began >= 1.0


async def test_deregistration_survives_restart(tmp_path: Path) -> None:
    async with agent(tmp_path) as local:
        await local.register_service({**with_sidecar("web"), "Checks": [{"TTL": "1h"}, {"CheckID": "x", "TTL": "1h"}]})
        await local.register_service({"Name": "gone"})
        await local.register_check({"Name": "disk", "TTL": "1h"})
        await local.deregister_check("disk")
        await local.deregister_check("x")
        await local.deregister_service("gone")
    async with agent(tmp_path) as local:
        assert set(local.services) == {"web", "web-sidecar-proxy"}
        assert set(local.checks) == {
            "service:web:1",
            "service:web-sidecar-proxy:1",
            "service:web-sidecar-proxy:2",
        }


async def test_ttl_that_expired_during_downtime_is_critical(tmp_path: Path) -> None:
    now = 1000.0
    async with agent(tmp_path, wall=lambda: now) as local:
        await local.register_check({"Name": "alive", "TTL": "60s"})
        await local.set_ttl_status("alive", "passing", "good")
    now += 59
    async with agent(tmp_path, wall=lambda: now) as local:
        assert statuses(local) == {"alive": "passing"}
    now += 2
    async with agent(tmp_path, wall=lambda: now) as local:
        await eventually(lambda: statuses(local) == {"alive": "critical"})
        assert "good" in output(local, "alive")


async def test_a_sidecar_of_a_configuration_file_keeps_its_port(tmp_path: Path) -> None:
    async with agent(tmp_path) as local:
        await local.register_service(with_sidecar("a"), from_file=True)
        await local.register_service(with_sidecar("b"), from_file=True)
    async with agent(tmp_path) as local:
        assert not local.services  # the files say what there is
        await local.register_service(with_sidecar("b"), from_file=True)
        assert local.services["b-sidecar-proxy"].row.port == 21001


async def test_files_are_readable_by_the_owner_only(tmp_path: Path) -> None:
    async with agent(tmp_path) as local:
        await local.register_service({"Name": "web", "Check": {"TTL": "1h"}})
        await local.set_ttl_status("service:web", "passing")
    files = [p for p in tmp_path.rglob("*") if p.is_file()]
    assert len([p for p in files if p.suffix]) == 2
    assert {stat.S_IMODE(p.stat().st_mode) for p in files} == {0o600}


async def test_a_damaged_file_is_left_alone_and_stops_nothing(tmp_path: Path) -> None:
    async with agent(tmp_path) as local:
        await local.register_service({"Name": "web"})
    damaged = tmp_path / "services" / "x.json"
    damaged.write_text("{")
    (tmp_path / "services" / "y.json").write_text('{"service": {"id": "y"}}')
    async with agent(tmp_path) as local:
        assert set(local.services) == {"web"}
    assert damaged.read_text() == "{"


async def test_a_bad_definition_changes_nothing(tmp_path: Path) -> None:
    async with agent(tmp_path) as local:
        with pytest.raises(BadRequest):
            await local.register_service({"Name": "web", "Check": {"HTTP": "http://x"}})
        assert not local.services
    assert not list(tmp_path.rglob("*.json"))


async def test_each_status_change_is_logged_with_its_output() -> None:
    told = io.StringIO()
    log.configure("info", stream=told)
    try:
        async with agent() as local:
            await local.register_service({"Name": "web", "Check": {"TTL": "1h"}})
            await local.set_ttl_status("service:web", "passing", "fine")
            await local.set_ttl_status("service:web", "passing", "another")
            await local.set_ttl_status("service:web", "critical", "exhausted")
            await local.set_ttl_status("service:web", "passing")
            await local.set_ttl_status("service:web", "critical", "x" * 300)
    finally:
        log.configure("info")
    assert [line.split(" ", 1)[1] for line in told.getvalue().splitlines()] == [
        "[INFO]  agent.local: check changed: check=service:web service=web status=passing was=critical output=fine",
        "[WARN]  agent.local: check changed: check=service:web service=web status=critical was=passing"
        " output=exhausted",
        "[INFO]  agent.local: check changed: check=service:web service=web status=passing was=critical",
        "[WARN]  agent.local: check changed: check=service:web service=web status=critical was=passing"
        f" output={'x' * 256}",
    ]


async def test_registration_completes_when_caller_is_cancelled(tmp_path: Path) -> None:
    async with agent(tmp_path) as local:
        for i in range(5):
            registering = asyncio.ensure_future(local.register_service({"Name": f"s{i}", "Check": {"TTL": "1h"}}))
            await asyncio.sleep(0)
            registering.cancel()
        await eventually(lambda: len(local.services) == 5)
        assert len(local.checks) == 5
    async with agent(tmp_path) as local:
        assert len(local.services) == len(local.checks) == 5


async def test_changes_of_one_service_keep_their_order_and_many_of_different_ones_are_all_kept(tmp_path: Path) -> None:
    async def flap(local: LocalAgent, name: str) -> None:
        for port in range(1, 6):
            await local.register_service({"Name": name, "Port": port, "Check": {"TTL": "1h"}})
            if port < 5:
                await local.deregister_service(name)

    async with agent(tmp_path) as local:
        await asyncio.gather(*(flap(local, f"s{i}") for i in range(16)))
        assert not local._changing, "the locks of what nobody changes are gone"
    async with agent(tmp_path) as local:
        assert {s.row.port for s in local.services.values()} == {5}
        assert len(local.services) == len(local.checks) == 16


async def test_sidecars_that_are_registered_at_once_get_different_ports(tmp_path: Path) -> None:
    async with agent(tmp_path, sidecar_ports=(21000, 21007)) as local:
        connect: dict[str, Any] = {"SidecarService": {}}
        await asyncio.gather(*(local.register_service({"Name": f"s{i}", "Connect": connect}) for i in range(8)))
        ports = [s.row.port for s in local.services.values() if s.sidecar_of]
        assert sorted(ports) == list(range(21000, 21008))


async def test_a_service_whose_checks_are_replaced_is_never_seen_without_one(tmp_path: Path) -> None:
    async with agent(tmp_path) as local:
        await local.register_service({"Name": "web", "Checks": [{"CheckID": "a", "TTL": "1h"}]})
        seen: set[frozenset[str]] = set()
        replacing = asyncio.ensure_future(
            local.register_service(
                {"Name": "web", "Checks": [{"CheckID": "b", "TTL": "1h"}]}, replace_existing_checks=True
            )
        )
        while not replacing.done():
            seen.add(frozenset(local.checks))
            await asyncio.sleep(0)
        assert seen | {frozenset(local.checks)} <= {frozenset({"a"}), frozenset({"b"})}


async def flap(local: LocalAgent, check_id: str, times: int = 50) -> None:
    for n in range(times):
        for status in ("critical", "passing"):
            await local.set_ttl_status(check_id, status, f"{status} {n}")


@pytest.mark.parametrize("of_agent", [None, False, True])
@pytest.mark.parametrize("of_check", [None, False, True])
async def test_flap_damping_applies_only_if_it_is_enabled_and_not_disabled(tmp_path: Path, of_agent, of_check) -> None:
    is_damped = (of_agent, of_check) in ((False, None), (None, False), (False, False))
    setting = Config().disable_flap_damping if of_agent is None else of_agent
    async with agent(tmp_path) as local:
        await local.register_check({"Name": "c", "TTL": "1h", "DisableFlapDamping": of_check})
    async with agent(tmp_path, disable_flap_damping=setting) as local:
        await flap(local, "c", 7)
        assert statuses(local) == {"c": "critical" if is_damped else "passing"}


async def test_flapping_check_and_alias_are_held_unless_disabled() -> None:
    async with agent(check_update_interval_s=0.0, disable_flap_damping=False) as local:
        check = {"ID": "c", "Name": "c", "ServiceID": "web", "TTL": "1h", "DeregisterCriticalServiceAfter": "1m"}
        await local.register_service({"Name": "web"})
        await local.register_service({"Name": "side", "Check": {"CheckID": "alias", "AliasService": "web"}})
        await local.register_check(check)
        await flap(local, "c")
        announced: list[None] = []
        local.on_change(lambda: announced.append(None))
        await flap(local, "c")
        assert statuses(local) == {"c": "critical", "alias": "critical"}
        assert announced == []
        assert local.checks["c"].critical_since is None  # so its service stays
        await local.register_check(check | {"Notes": "another definition"})
        await local.set_ttl_status("c", "passing")
        assert statuses(local) == {"c": "critical", "alias": "critical"}
        await local.register_check(check | {"DisableFlapDamping": True})
        assert statuses(local) == {"c": "passing", "alias": "passing"}
        await flap(local, "c")
        assert statuses(local) == {"c": "passing", "alias": "passing"}


async def test_disabling_flap_damping_ends_hold() -> None:
    async with agent(disable_flap_damping=False) as local:
        await local.register_check({"Name": "c", "TTL": "1h"})
        await flap(local, "c")
        assert statuses(local) == {"c": "critical"}
        local.disable_flap_damping = True
        await flap(local, "c")
        assert statuses(local) == {"c": "passing"}
        assert local.checks["c"].hold_timer is None


async def test_enabling_flap_damping_leaves_a_passing_check_passing() -> None:
    async with agent(disable_flap_damping=False) as local:
        await local.register_check({"Name": "c", "TTL": "1h", "DisableFlapDamping": True})
        await flap(local, "c")
        await local.register_check({"Name": "c", "TTL": "1h"})
        await local.set_ttl_status("c", "passing")
        assert statuses(local) == {"c": "passing"}


async def test_a_hold_ends_without_another_result(monkeypatch: pytest.MonkeyPatch) -> None:
    async with agent(disable_flap_damping=False) as local:
        await local.register_check({"Name": "c", "TTL": "1h"})
        await flap(local, "c")
        await local.set_ttl_status("c", "critical")
        assert local.checks["c"].row.definition
        await local.set_ttl_status("c", "passing")
        monkeypatch.setattr(flaps, "FREE_AT", flaps.SCORE_MAX * 0.999)  # the next hold takes a fifth of a second
        await flap(local, "c", 1)
        await eventually(lambda: statuses(local) == {"c": "passing"})
        assert output(local, "c") == "passing 0"
        assert local.checks["c"].row.definition == {}


async def test_a_restart_ends_a_hold(tmp_path: Path) -> None:
    async with agent(tmp_path, disable_flap_damping=False) as local:
        await local.register_check({"Name": "c", "TTL": "1h"})
        await flap(local, "c", 10)
    async with agent(tmp_path) as local:
        assert statuses(local) == {"c": "passing"}


async def test_check_that_changed_its_type_keeps_its_status_across_a_restart(tmp_path) -> None:
    before = LocalAgent(node="n", data_dir=tmp_path)
    await before.start()
    await before.register_check({"Name": "c", "TTL": "1h"})
    await before.set_ttl_status("c", "passing")
    await before.register_check({"Name": "c", "AliasNode": "other"})
    await before.stop()
    after = LocalAgent(node="n", data_dir=tmp_path)
    await after.start()
    await after.stop()
    assert after.checks["c"].row.status == "passing"

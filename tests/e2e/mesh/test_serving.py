"""Warnings, maintenance mode and overridden tags reach the mesh, also after a reload or a restart."""

import json
from contextlib import closing, suppress

import pytest

from rostra.connect import Service
from tests.support.mesh_entries import entry
from tests.support.processes import Agent, eventually, free_port, processes
from tests.support.traffic import ONE_THREAD, App, ask, caller, needs_envoy, serve, who, write

pytestmark = pytest.mark.e2e

CHECK = {"Name": "up", "TTL": "1h", "Status": "passing"}


def sidecars(agent: Agent, query: str = "") -> dict[str, list[str]]:
    return {
        row["Service"]["ID"]: row["Service"]["Tags"] for row in agent.api.get(f"/v1/health/connect/db{query}").json()
    }


@needs_envoy
@pytest.mark.long
def test_instances_with_a_warning_serve_through_both_proxies(tmp_path):
    with processes() as started, closing(App("127.0.0.1", "a")) as first, closing(App("127.0.0.1", "b")) as second:
        agent = started.dev("dev", ONE_THREAD, f"-config-dir={tmp_path}")
        write(agent, entry("service-resolver", "db", LoadBalancer={"Policy": "round_robin"}))
        for app in (first, second):
            serve(agent, "db", app)
        listeners = [caller(agent, engine, "db", engine=engine)[0] for engine in ("builtin", "envoy")]

        def expect(*names: str) -> None:
            for at in listeners:
                eventually(f"{names} respond", lambda at=at: {who(ask(at)) for _ in range(10)} == set(names), 30)
            explained = json.loads(agent.said("explain", "service", "-connect", "-format=json", "db"))
            assert tuple(one["ServiceID"][0] for one in explained["Candidates"] if one["In"]) == names

        agent.api.done("/v1/agent/check/warn/a")
        expect("b")
        agent.api.done("/v1/agent/check/register", CHECK | {"Name": "disk", "Status": "warning"})
        expect("a", "b")
        assert not sidecars(agent, "?passing")
        assert "2 healthy of db" in agent.said("mesh", "check", "builtin")
        with Service("native", http_addr=agent.api.address) as native:
            native.dial("db").close()
        agent.api.done("/v1/agent/check/pass/disk")
        expect("b")
        (tmp_path / "api.hcl").write_text('consul_api = "1.22"')
        agent.said("reload")
        expect("a", "b")


@pytest.mark.slow
def test_sidecars_follow_maintenance_and_overridden_tags(tmp_path):
    sidecar = {"Port": free_port("127.0.0.1"), "Check": CHECK}
    service = {"Port": 1, "Tags": ["standby"], "EnableTagOverride": True}
    definition = service | {"Name": "db", "Check": CHECK, "Connect": {"SidecarService": sidecar}}
    (tmp_path / "db.json").write_text(json.dumps({"service": definition}))
    with processes() as started:
        agent = started.server("one", f"-config-dir={tmp_path}")
        api = agent.api
        eventually("the sidecar is registered", lambda: sidecars(agent), 60)
        proxy = {"Kind": "connect-proxy", "Port": 2, "Tags": ["own"]}
        to = {"DestinationServiceName": "db"}
        api.done("/v1/agent/service/register", proxy | {"Name": "unattached", "Proxy": to})
        separate = proxy | {"Name": "separate", "Proxy": to | {"DestinationServiceID": "db"}}
        warnings = str(api.put("/v1/agent/service/register", separate).headers)
        assert "alias_service" not in warnings
        assert "overridden tags" in warnings
        assert api.get("/v1/health/connect/db?mesh=all").status == 400

        assert "unattached stays in the mesh" in agent.rostra("maint", "-enable", "-service=db").err
        overridden = service | {"ID": "db", "Service": "db", "Tags": ["primary"]}
        api.done("/v1/catalog/register", {"Node": "one", "SkipNodeUpdate": True, "Service": overridden})
        tags = {"db-sidecar-proxy": ["primary"], "separate": ["own"], "unattached": ["own"]}
        eventually("the sidecar has the new tags", lambda: sidecars(agent) == tags, 60)

        def check_unchanged() -> None:
            register = "/v1/agent/service/register?replace-existing-checks"
            eventually("synced", lambda: "sync-error" not in str(api.put(register, separate).headers).lower(), 60)
            assert list(sidecars(agent, "?passing")) == ["unattached"]
            assert sidecars(agent) == tags

        check_unchanged()
        agent.said("reload")
        check_unchanged()
        agent.process.stop()
        agent = started.restart(agent)
        check_unchanged()

        api.done("/v1/agent/service/maintenance/separate?enable=true")
        api.done("/v1/agent/service/maintenance/db?enable=false")
        eventually(
            "maintenance has ended", lambda: sidecars(agent, "?passing").keys() == tags.keys() - {"separate"}, 60
        )


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["builtin", pytest.param("envoy", marks=needs_envoy)])
def test_sidecar_with_its_own_check_follows_a_check_that_runs_through_it(engine):
    with processes() as started, closing(App("127.0.0.1", "a")) as app:
        agent = started.dev("dev", ONE_THREAD)
        host, port = serve(agent, "db", app, Config={"engine": engine})
        (listener,) = caller(agent, "web", "db", engine=engine)

        def responds() -> bool:
            with suppress(OSError):
                return who(ask(listener)) == "a"
            return False

        eventually("db responds", responds, 30)
        ready = {"Name": "ready", "ServiceID": "a", "TTL": "1h", "Status": "critical"}

        agent.api.done("/v1/agent/check/register", ready)
        eventually("the mesh sends no calls", lambda: not responds(), 30)
        assert not sidecars(agent, "?passing")
        assert not agent.rostra("explain", "service", "db").err

        del ready["TTL"]
        agent.api.done("/v1/agent/check/register", ready | {"TCP": f"{host}:{port}", "Interval": "1s"})
        eventually("db responds again", responds, 30)

"""A real Consul agent with a past moves to Rostra: it was reloaded, is in maintenance, and has tokens of its own."""

import json
from pathlib import Path

import pytest

from tests.support.acl.default_deny import CLOSED, MANAGEMENT
from tests.support.migration.sides import ACLS, FIRST, Ask, Sides, asking, secret
from tests.support.processes import Processes, eventually
from tests.support.real_consul import needs_consul, running_consul

pytestmark = [pytest.mark.slow, pytest.mark.e2e, needs_consul]

WEB, LATE, JOB, DEFAULT = map(secret, range(1, 5))
AT_START = f"""
node_meta {{ rack = "r1" }}
dns_config {{ service_ttl {{ "*" = "10s" }} }}
http_config {{ response_headers {{ X-Site = "a" }} }}
disable_remote_exec = false
watches = [{{ type = "key" key = "app/a" token = "{DEFAULT}" args = ["true"] }}]
service {{ name = "web" port = 80 token = "{WEB}"
  connect {{ sidecar_service {{ port = 19001 check {{ name = "own" ttl = "1h" }}
    proxy {{ config {{ supervise = false }} }} }} }}
}}
"""
RELOADED = f"""
service {{
  name = "late" port = 1 token = "{LATE}"
  check {{ name = "beat" ttl = "1h" status = "passing" }}
  checks = [{{ name = "page" http = "http://%s/v1/status/leader" interval = "1s" header {{ X-Token = ["s"] }} }}]
}}
"""


def give_a_past(consul: Ask) -> None:
    for name, token in {"web": WEB, "late": LATE, "job": JOB}.items():
        consul("PUT", "/v1/acl/token", {"SecretID": token, "ServiceIdentities": [{"ServiceName": name}]})
    consul("PUT", "/v1/acl/policy", {"Name": "app", "Rules": 'key_prefix "app/" { policy = "read" }'})
    consul("PUT", "/v1/acl/token", {"SecretID": DEFAULT, "Policies": [{"Name": "app"}]})
    consul("PUT", "/v1/kv/app/a", b"1")
    consul("PUT", "/v1/agent/reload")
    consul("PUT", "/v1/agent/token/default", {"Token": DEFAULT})
    beat = {"TTL": "1h", "Status": "passing"}
    sidecar = {"Port": 19002, "Check": beat, "Proxy": {"Config": {"supervise": False}}}
    job = {"Name": "job", "Port": 81, "Check": beat, "Connect": {"SidecarService": sidecar}}
    consul("PUT", f"/v1/agent/service/register?token={JOB}", job)
    consul("PUT", "/v1/agent/check/register", {"Name": "disk", **beat})
    consul("PUT", "/v1/agent/check/register", {"Name": "extra", "ServiceID": "web", **beat})
    consul("PUT", "/v1/session/create", {"Name": "leader"})
    for what in ("maintenance", "service/maintenance/web", "service/maintenance/job"):
        consul("PUT", f"/v1/agent/{what}?enable=true&reason=repair")


def checks(ask: Ask) -> dict[str, tuple[str, str, str]]:
    """Return the node's checks, except those by which Rostra's sidecars follow their service's maintenance mode."""
    rows = [row for row in ask("GET", "/v1/health/node/o") if not row["CheckID"].startswith("_maintenance:")]
    return {row["CheckID"]: (row["Name"], row["Status"], row["Notes"]) for row in rows}


@pytest.mark.long
def test_host_keeps_its_tokens_settings_maintenance_and_registrations(processes: Processes, tmp_path: Path) -> None:
    ours = tmp_path / "rostra.d"
    theirs = tmp_path / "consul.d"
    for directory, text in ((ours, f'# HCL\ndata_dir = "{tmp_path}/data"'), (theirs, AT_START)):
        directory.mkdir()
        (directory / "main.hcl").write_text(text)
    (tmp_path / "token").write_text(FIRST)
    file = ours / "from-consul.json"
    flags = (f"-out={file}", f"-from-config={theirs}")
    agent = processes.agent("o", "-server", "-bootstrap", CLOSED, f"-config-dir={ours}")
    rostra = asking(agent.host, agent.ports.http, MANAGEMENT)
    eventually("our agent is registered", lambda: rostra("GET", "/v1/health/node/o"), 20)
    with running_consul(ACLS, f"-data-dir={tmp_path}/consul", f"-config-dir={theirs}", token=FIRST) as (host, port):
        consul = asking(host, port, FIRST)
        (theirs / "late.hcl").write_text(RELOADED % f"{host}:{port}")
        give_a_past(consul)
        sides = Sides(consul, rostra, agent, [f"-from={host}:{port}", f"-from-token-file={tmp_path}/token"], ours)

        rehearsed = sides.migrate("rehearse", *flags)
        assert rehearsed.status == 2, rehearsed
        assert "session leader is not copied" in rehearsed.out
        previewed = sides.migrate("agent", *flags, "-take-over", "-preview")
        assert previewed.status == 0, previewed
        assert "Difference: disable_remote_exec" in previewed.err, previewed
        without_agent = ("-take-over", f"-http-addr=unix://{tmp_path}/stopped.sock")
        assert "maintenance mode would be lost" in sides.migrate("agent", *flags, *without_agent).err
        assert [one.name for one in ours.iterdir()] == ["main.hcl"]
        (ours / "exec.hcl").write_text("disable_remote_exec = false")

        sides.copy()
        done = sides.migrate("agent", *flags)
        assert done.status == 0, done
        assert "watches" not in json.loads(file.read_text())
        rostra("PUT", "/v1/agent/reload")
        eventually("the drain is mirrored", lambda: {"consul:maintenance", "consul:web"} <= checks(rostra).keys())

        done = sides.migrate("agent", *flags, "-take-over")
        assert done.status == 0, done
        rostra("PUT", "/v1/agent/reload")
        eventually("both catalogs have the same checks", lambda: checks(rostra) == checks(consul), 20)
        written = json.loads(file.read_text())

        for what in ("maintenance", "service/maintenance/web", "service/maintenance/job"):
            consul("PUT", f"/v1/agent/{what}?enable=false")
        done = sides.migrate("agent", *flags, *without_agent)
        assert done.status == 0, done
        assert "returns at each reload" in done.err, done
        assert [one["id"] for one in json.loads(file.read_text())["services"]] == ["job", "late", "web"]
        file.write_text(json.dumps(written))

    assert {one["id"]: one["token"] for one in written["services"]} == {"web": WEB, "late": LATE}
    assert written["services"][0]["checks"][0]["name"] == "page"
    assert written["services"][0]["checks"][0]["header"] == {"X-Token": ["s"]}
    assert written["watches"] == [{"type": "key", "key": "app/a", "token": DEFAULT, "args": ["true"]}]
    assert written["dns_config"] == {"service_ttl": {"*": "10s"}}
    assert written["http_config"] == {"response_headers": {"X-Site": "a"}}
    assert agent.api.get("/v1/kv/app/a").status == 200, "the default token applies"
    assert rostra("GET", "/v1/catalog/node/o")["Node"]["Meta"]["rack"] == "r1"
    for name, port in {"web": 19001, "job": 19002}.items():
        assert rostra("GET", f"/v1/agent/service/{name}-sidecar-proxy")["Port"] == port
    for route in ("service/deregister/job", "check/deregister/disk", "maintenance?enable=false", "reload"):
        rostra("PUT", f"/v1/agent/{route}")
    assert rostra("GET", "/v1/agent/services").keys() == {"web", "web-sidecar-proxy", "late"}
    assert not {"disk", "_node_maintenance"} & rostra("GET", "/v1/agent/checks").keys()

"""Hosts and logins come and go during a live migration from a real Consul, in a network namespace of its own."""

import json
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from tests.support.migration.host import HOST, MANAGEMENT, OF_CACHE, OF_ROSTRA, Host, ask, ask_consul
from tests.support.migration.host import namespace as namespace
from tests.support.migration.live import log_in
from tests.support.processes import Agent, Process, Processes, eventually
from tests.support.real_consul import CONSUL, Asked, needs_consul

pytestmark = [pytest.mark.long, pytest.mark.e2e, needs_consul]

NEW_HOST = "127.0.0.2"
NEW_PORT = 8510
ACL = {"enabled": True, "default_policy": "deny", "enable_token_persistence": True}


def as_client(method: str, path: str, token: str = "", body: Any = None) -> tuple[int, Any]:
    with closing(Asked(HOST, 8500)) as connection:
        return connection(method, path, body, **{"X-Consul-Token": token})


def move(host: Host, step: str) -> str:
    return eventually(step, lambda: host.migrate(step, "-hold=15s"), 30, 0.5)


def test_way_back_stays_open_while_hosts_join_and_tasks_log_in(
    namespace: None, processes: Processes, tmp_path: Path
) -> None:
    host = Host(processes, tmp_path)
    ask("PUT", "/v1/acl/token", {"SecretID": OF_CACHE, "Policies": [{"Name": "global-management"}]})
    ask("PUT", "/v1/agent/check/pass/disk?note=synced")
    login = {"AuthMethod": "ci", "BearerToken": log_in(ask)}
    host.migrate("follow", *host.source)
    eventually("the host is fronted", lambda: host.migrate("front", *host.source, *host.files), 30, 0.5)
    move(host, "cut-over")

    token = as_client("POST", "/v1/acl/login", body=login)[1]
    assert as_client("GET", "/v1/agent/connect/ca/leaf/task", token["SecretID"])[0] == 200
    _add_host(host)

    assert f"Token {token['AccessorID']} is from a login" in move(host, "go-back")
    assert as_client("POST", "/v1/acl/logout", OF_CACHE)[0] == 403
    assert as_client("POST", "/v1/acl/logout", token["SecretID"]) == (200, True)
    assert token["AccessorID"] not in str(ask_consul("/v1/acl/tokens"))
    assert "agent of new" in str(host.ask("/v1/acl/tokens"))
    assert "agent of new" not in str(ask_consul("/v1/acl/tokens"))


def test_host_with_only_consul_blocks_retire(namespace: None, processes: Processes, tmp_path: Path) -> None:
    host = Host(processes, tmp_path)
    flags = [*host.source, *host.files]
    ask("PUT", "/v1/acl/token", {"SecretID": OF_CACHE, "Policies": [{"Name": "global-management"}]})
    ask("PUT", "/v1/agent/check/pass/disk?note=synced")
    host.migrate("follow", *host.source)
    eventually("the host is fronted", lambda: host.migrate("front", *flags), 30, 0.5)
    move(host, "cut-over")
    eventually("the migration is final", lambda: host.migrate("finalize"), 30, 0.5)
    _start_old_image(host)
    eventually("the host is noticed", lambda: "new is not fronted" in str(host.ask("/v1/operator/migration")), 30)

    refused = host.attempt("retire", *flags)

    assert refused.status == 1
    assert "host new has only Consul" in refused.err
    host.migrate("retire", *flags, "-force", "-preview")
    ask("PUT", "/v1/agent/leave", port=NEW_PORT)
    eventually("nothing blocks it", lambda: host.migrate("retire", *flags, "-preview"), 30, 0.5)


@pytest.mark.parametrize("home", ["consul", "rostra"])
def test_unattached_host_follows_consul_while_its_rostra_agent_is_down(
    namespace: None, processes: Processes, tmp_path: Path, home: str
) -> None:
    def is_passing() -> bool:
        return bool(host.ask("/v1/health/service/shop?passing"))

    def is_alive() -> bool:
        return any(one["Name"] == "new" and one["Status"] == 1 for one in host.ask("/v1/agent/members"))

    host = Host(processes, tmp_path)
    ask("PUT", "/v1/acl/token", {"SecretID": OF_CACHE, "Policies": [{"Name": "global-management"}]})
    ask("PUT", "/v1/agent/check/pass/disk?note=synced")
    host.migrate("follow", *host.source)
    if home == "rostra":
        eventually("the host is fronted", lambda: host.migrate("front", *host.source, *host.files), 30, 0.5)
        move(host, "cut-over")
    _, consul = _start_old_image(host)
    eventually("the service is copied", is_passing, 30)
    agent = _start_rostra(host)

    agent.process.kill_tree()
    seen = []
    eventually("the member has failed", lambda: seen.append(is_passing()) or not is_alive(), 60)

    assert all(seen)
    ask("PUT", "/v1/agent/check/fail/service:shop", port=NEW_PORT)
    eventually("the failed check is copied", lambda: not is_passing(), 30)
    ask("PUT", "/v1/agent/check/pass/service:shop", port=NEW_PORT)
    eventually("the passing check is copied", is_passing, 30)
    processes.restart(agent)
    eventually("the member is back", lambda: is_alive() and host.ask("/v1/catalog/node/new")["Node"]["ID"], 60)
    assert is_passing()
    agent.process.kill_tree()
    eventually("the member has failed again", lambda: not is_alive(), 60)
    consul.kill_tree()
    eventually("Consul's own failure is copied", lambda: not is_passing(), 60)


def _start_old_image(host: Host) -> tuple[Path, Process]:
    """Start a host with only Consul. Return its configuration file and its agent."""
    config = {
        "acl": ACL | {"tokens": {"agent": MANAGEMENT}},
        "data_dir": str(host.directory / "new"),
        "disable_update_check": True,
        "ports": {"http": NEW_PORT, "dns": -1},
        "services": [{"name": "shop", "token": MANAGEMENT, "check": {"ttl": "1h", "status": "passing"}}],
    }
    file = host.directory / "new.json"
    file.write_text(json.dumps(config))
    flags = ["-node=new", f"-bind={NEW_HOST}", f"-join={HOST}", f"-config-file={file}"]
    return file, host.processes.start([CONSUL, "agent", *flags])


def _start_rostra(host: Host) -> Agent:
    """Give the host from the old image a Rostra agent."""
    join_token = host.agent.rostra("join-token", "create", f"-token={OF_ROSTRA}").out.strip()
    own = host.directory / "new-rostra.json"
    own.write_text(json.dumps({"acl": ACL, "join_token": join_token}))
    agent = host.processes.agent("new", f"-config-file={own}", host=NEW_HOST, data_dir=host.processes.directory / "new")
    eventually("the agent may not remove the copy", lambda: "are copied from Consul" in agent.process.log, 60)
    return agent


def _add_host(host: Host) -> None:
    """Start a host from the old image. Then give it a Rostra agent, and attach it."""
    file, _ = _start_old_image(host)
    created = eventually("the service is copied", lambda: ask("GET", "/v1/catalog/service/shop"), 30)[0]["CreateIndex"]

    agent = _start_rostra(host)
    flags = [f"-from={HOST}:{NEW_PORT}", host.source[1], f"-from-config={file}", f"-token={OF_ROSTRA}"]
    done = agent.rostra("migrate", "attach", *flags)
    assert done.status == 0, done
    assert ask("GET", "/v1/catalog/service/shop")[0]["CreateIndex"] == created

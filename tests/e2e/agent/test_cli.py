"""Every CLI command group against a dev agent, and Consul's own CLI if it is installed."""

import itertools
import json
import os
import re
import signal
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.ports import kept_port
from tests.support.processes import ROSTRA, Agent, Done, Processes, eventually, run

pytestmark = [pytest.mark.slow, pytest.mark.e2e]


@pytest.fixture(scope="module")
def agent(module_processes: Processes) -> Agent:
    return module_processes.dev("cli-node")


# -- ours ------------------------------------------------------------------------------------------------------------


@pytest.mark.smoke
def test_members_lists_the_node_as_alive(agent: Agent) -> None:
    head, row = agent.said("members").splitlines()
    assert head.split()[:4] == ["Node", "Address", "Status", "Type"]
    assert row.split()[:4] == ["cli-node", f"{agent.host}:{agent.ports.serf}", "alive", "server"]
    assert agent.rostra("members", "-status=failed").status == 2


@pytest.mark.smoke
def test_catalog_lists_datacenters_nodes_and_services(agent: Agent) -> None:
    assert agent.said("catalog", "datacenters").split() == ["dc1"]
    assert re.search(rf"^cli-node\s+[0-9a-f]{{8}}\s+{agent.host}\s+dc1$", agent.said("catalog", "nodes"), re.MULTILINE)
    assert "consul" in agent.said("catalog", "services").split()
    assert "cli-node" in agent.said("catalog", "nodes", "-service=consul")


def test_kv_is_put_read_listed_and_deleted(agent: Agent) -> None:
    assert agent.said("kv", "put", "cli/a", "one") == "Success! Data written to: cli/a\n"
    assert agent.said("kv", "put", "cli/b", "-", stdin=b"from stdin") == "Success! Data written to: cli/b\n"
    assert agent.said("kv", "get", "cli/a") == "one\n"
    assert agent.said("kv", "get", "-recurse", "cli/") == "cli/a:one\ncli/b:from stdin\n"
    assert agent.said("kv", "get", "-keys", "cli/").split() == ["cli/a", "cli/b"]
    assert re.search(r"ModifyIndex\s+\d+", agent.said("kv", "get", "-detailed", "cli/a"))
    index = agent.api.get("/v1/kv/cli/a").json()[0]["ModifyIndex"]
    failed = agent.rostra("kv", "put", "-cas", f"-modify-index={index - 1}", "cli/a", "two")
    assert failed.status == 1
    assert failed.err == "Error! Did not write to cli/a: CAS failed\n"
    assert agent.rostra("kv", "put", "-cas", f"-modify-index={index}", "cli/a", "two").status == 0
    exported = agent.said("kv", "export", "cli/")
    assert [row["key"] for row in json.loads(exported)] == ["cli/a", "cli/b"]
    assert agent.said("kv", "delete", "-recurse", "cli/") == "Success! Deleted keys with prefix: cli/\n"
    missing = agent.rostra("kv", "get", "cli/a")
    assert missing.status == 1
    assert missing.err == "Error! No key exists at: cli/a\n"
    agent.said("kv", "import", "-", stdin=exported.encode())
    assert agent.said("kv", "get", "cli/b") == "from stdin\n"
    assert agent.said("kv", "delete", "cli/b") == "Success! Deleted key: cli/b\n"
    agent.said("kv", "delete", "cli/a")


@pytest.mark.smoke
def test_services_are_registered_from_flags_and_files(agent: Agent, tmp_path: Path) -> None:
    said = agent.said("services", "register", "-name=flagged", "-port=81", "-tag=x", "-meta=a=b")
    assert said == "Registered service: flagged\n"
    file = tmp_path / "two.hcl"
    file.write_text('services { name = "one" port = 1 }\nservices { name = "two" id = "two-1" tags = ["t"] }\n')
    assert agent.said("services", "register", str(file)).splitlines() == [
        "Registered service: one",
        "Registered service: two",
    ]
    eventually("they are in the catalog", lambda: agent.api.passing("two") == ["two-1"], 5)
    assert re.search(r"^two\s+t$", agent.said("catalog", "services", "-tags"), re.MULTILINE)
    row = agent.api.get("/v1/agent/service/flagged").json()
    assert row["Port"] == 81
    assert row["Tags"] == ["x"]
    assert row["Meta"] == {"a": "b"}
    assert agent.said("services", "deregister", "-id=flagged") == "Deregistered service: flagged\n"
    assert "two-1" in agent.said("services", "deregister", str(file))
    eventually("they are gone", lambda: {"one", "two"}.isdisjoint(agent.said("catalog", "services").split()), 5)


def test_intentions_are_created_checked_listed_and_deleted(agent: Agent) -> None:
    assert agent.said("intention", "create", "-deny", "cli-web", "cli-db") == "Created: cli-web => cli-db (deny)\n"
    again = agent.rostra("intention", "create", "-allow", "cli-web", "cli-db")
    assert again.status == 1
    assert again.err.startswith('Error creating intention "cli-web => cli-db (allow)": an intention already exists')
    checked = agent.rostra("intention", "check", "cli-web", "cli-db")
    assert checked.status == 1
    assert checked.out == "Denied\n"
    agent.said("intention", "create", "-replace", "-allow", "cli-web", "cli-db")
    assert agent.said("intention", "check", "cli-web", "cli-db") == "Allowed\n"
    assert re.search(r"cli-web\s+allow\s+cli-db", agent.said("intention", "list"))
    assert agent.said("intention", "match", "cli-db") == "cli-web => cli-db (allow)\n"
    assert re.search(r"^Action:\s+allow$", agent.said("intention", "get", "cli-web", "cli-db"), re.MULTILINE)
    assert agent.said("intention", "delete", "cli-web", "cli-db") == "Intention deleted.\n"
    assert agent.rostra("intention", "get", "cli-web", "cli-db").status == 1


@pytest.mark.smoke
def test_connect_shows_the_cas_configuration(agent: Agent) -> None:
    assert json.loads(agent.said("connect", "ca", "get-config"))["Provider"] == "consul"


@pytest.mark.smoke
def test_info_shows_stats(agent: Agent) -> None:
    said = agent.said("info")
    assert re.search(r"^raft:$", said, re.MULTILINE)
    assert re.search(r"^\tserver = true$", said, re.MULTILINE)


def test_monitor_streams_agent_and_server_logs_until_interrupted(agent: Agent, module_processes: Processes) -> None:
    argv = [*ROSTRA, "monitor", "-log-level=debug", f"-http-addr={agent.api.address}"]
    text = module_processes.start(argv)
    objects = module_processes.start([*argv, "-log-json"])

    def lines_are_there() -> bool:
        agent.api.put("/v1/agent/service/register", {"Name": "followed", "Port": next(ports)})
        agent.api.put("/v1/snapshot", agent.api.get("/v1/snapshot").body)
        return all("wrote to the catalog" in log and "state was replaced" in log for log in (text.log, objects.log))

    ports = itertools.count(1)
    eventually("lines of the agent and of its server process are shown", lines_are_there)
    assert text.stop(signal.SIGINT) == objects.stop(signal.SIGINT) == 0
    assert "Traceback" not in text.log + objects.log
    assert json.loads(objects.log.splitlines()[0])["@level"]
    agent.api.done("/v1/agent/service/deregister/followed")
    refused = agent.rostra("monitor", "-log-level=loud")
    said = "Error starting monitor: Unexpected response code: 400 (Bad request: Unknown log level: loud)\n"
    assert refused.status == 1
    assert refused.err == said


def test_debug_saves_metrics_and_log_readable_only_by_the_owner(agent: Agent, tmp_path: Path) -> None:
    where = tmp_path / "found"
    said = agent.said("debug", "-seconds=1", f"-output={where}")
    assert said.endswith(f"Saved to {where}: it contains no KV values, and no unencrypted cluster secrets\n")
    files = {file.name: file for file in where.iterdir()}
    assert files.keys() == {"self.json", "metrics.json", "members.json", "host.json", "agent.log"}
    assert {file.stat().st_mode & 0o777 for file in files.values()} == {0o600}
    assert where.stat().st_mode & 0o777 == 0o700
    assert json.loads(files["self.json"].read_text())["Config"]["NodeName"] == "cli-node"
    again = agent.rostra("debug", f"-output={where}")
    assert again.status == 1
    assert "choose another with -output" in again.err
    agent.said("kv", "put", "cli/debug", "a value that is saved")
    whole = tmp_path / "whole"
    said = agent.said("debug", "-state", "-seconds=1", f"-output={whole}")
    assert "it contains all KV keys and values, and no unencrypted cluster secrets" in said
    assert re.search("[1-9] kv", agent.said("snapshot", "inspect", str(whole / "state.snap")))
    agent.said("kv", "delete", "cli/debug")


def test_keygen_prints_32_random_bytes_that_an_agent_accepts(processes: Processes) -> None:
    first = processes.rostra("keygen").out.strip()
    second = processes.rostra("keygen").out.strip()
    assert len(first) == 44
    assert first != second
    assert processes.dev("keyed", f"-encrypt={first}").answers()


@pytest.mark.smoke
def test_version_names_the_program(agent: Agent) -> None:
    assert agent.said("version").startswith("Rostra v")
    assert agent.said("-version") == agent.said("version")


@pytest.mark.smoke
def test_validate_accepts_a_directory(agent: Agent, tmp_path: Path) -> None:
    (tmp_path / "a.hcl").write_text(f'ports {{ dns = 53, http = 8500 }}\nserver = true\ndata_dir = "{tmp_path}/data"\n')
    assert agent.said("validate", str(tmp_path)).splitlines()[-1] == "Configuration is valid!"


@pytest.mark.smoke
def test_unreachable_agent_is_a_one_line_error(agent: Agent) -> None:
    done = agent.rostra("members", f"-http-addr={agent.host}:1")
    assert done.status == 1
    assert len(done.err.splitlines()) == 1
    assert f"{agent.host}:1" in done.err


@pytest.mark.parametrize("words", [["memebrs"], ["kv", "gett", "x"], ["kv", "get", "-recruse", "x"], ["kv", "get"]])
def test_a_mistyped_command_is_one_line(agent: Agent, words: list[str]) -> None:
    done = agent.rostra(*words)
    assert done.status == (127 if words == ["memebrs"] else 1)
    assert len(done.err.splitlines()) == 1
    assert done.out == ""


# -- Consul's --------------------------------------------------------------------------------------------------------

Consul = Callable[..., Done]


@pytest.fixture(scope="module")
def consul(agent: Agent) -> Consul:
    """The real consul 1.8.7, told by CONSUL_HTTP_ADDR to speak to our agent."""
    program = os.environ.get("ROSTRA_CONSUL_BIN") or pytest.skip("ROSTRA_CONSUL_BIN names no consul binary")

    def call(*words: str, stdin: bytes = b"") -> Done:
        return run([program, *words], env={**agent.env, "CONSUL_HTTP_ADDR": agent.api.address}, stdin=stdin)

    return call


def _said(done: Done) -> str:
    assert done.status == 0, done.err
    return done.out


def test_the_real_consul_lists_members(consul: Consul, agent: Agent) -> None:
    head, row = _said(consul("members")).splitlines()
    assert head.split() == ["Node", "Address", "Status", "Type", "Build", "Protocol", "DC", "Segment"]
    assert row.split()[:4] == ["cli-node", f"{agent.host}:{agent.ports.serf}", "alive", "server"]
    assert [line.split() for line in agent.said("members").splitlines()] == [head.split(), row.split()]


def test_the_real_consul_lists_the_catalog_as_ours_does(consul: Consul, agent: Agent) -> None:
    assert _said(consul("catalog", "nodes")).split() == agent.said("catalog", "nodes").split()
    assert _said(consul("catalog", "nodes", "-detailed")).split() == agent.said("catalog", "nodes", "-detailed").split()
    assert _said(consul("catalog", "services")).split() == agent.said("catalog", "services").split()
    assert _said(consul("catalog", "services", "-tags")).split() == agent.said("catalog", "services", "-tags").split()
    assert _said(consul("catalog", "datacenters")).split() == ["dc1"]


def test_the_real_consul_puts_gets_and_deletes_keys(consul: Consul, agent: Agent) -> None:
    assert _said(consul("kv", "put", "theirs/a", "one")) == "Success! Data written to: theirs/a\n"
    assert _said(consul("kv", "get", "theirs/a")) == "one\n"
    assert _said(consul("kv", "get", "-detailed", "theirs/a")) == agent.said("kv", "get", "-detailed", "theirs/a")
    assert _said(consul("kv", "get", "-recurse", "theirs/")) == "theirs/a:one\n"
    assert _said(consul("kv", "get", "-keys", "theirs/")) == "theirs/a\n"
    assert consul("kv", "put", "-cas", "-modify-index=1", "theirs/a", "two").status == 1
    assert _said(consul("kv", "delete", "theirs/a")) == "Success! Deleted key: theirs/a\n"
    assert consul("kv", "get", "theirs/a").status == 1
    assert agent.rostra("kv", "get", "theirs/a").status == 1


def test_the_real_consul_registers_and_deregisters_services(consul: Consul, agent: Agent, tmp_path: Path) -> None:
    assert _said(consul("services", "register", "-name=theirs", "-port=82")) == "Registered service: theirs\n"
    eventually("it is in the catalog", lambda: agent.api.passing("theirs") == ["theirs"], 5)
    file = tmp_path / "s.hcl"
    file.write_text(
        'service { name = "filed" port = 83 check { id = "c" name = "c" ttl = "10m" status = "passing" } }\n'
    )
    assert _said(consul("services", "register", str(file))) == "Registered service: filed\n"
    eventually("it is in the catalog", lambda: agent.api.passing("filed") == ["filed"], 5)
    assert _said(consul("services", "deregister", str(file))) == "Deregistered service: filed\n"
    assert _said(consul("services", "deregister", "-id=theirs")) == "Deregistered service: theirs\n"
    eventually("both are gone", lambda: "theirs" not in _said(consul("catalog", "services")).split(), 5)


def test_the_real_consul_saves_inspects_and_restores_snapshots(consul: Consul, agent: Agent, tmp_path: Path) -> None:
    agent.said("kv", "put", "theirs/saved", "1")
    file = str(tmp_path / "theirs.snap")
    assert _said(consul("snapshot", "save", file)).startswith("Saved and verified snapshot to index ")
    shown = _said(consul("snapshot", "inspect", file)).rstrip("\n")
    assert agent.said("snapshot", "inspect", file).startswith(f"{shown}\n")
    agent.said("kv", "delete", "theirs/saved")
    assert _said(consul("snapshot", "restore", file)) == "Restored snapshot\n"
    assert agent.said("kv", "get", "theirs/saved") == "1\n"
    agent.said("kv", "delete", "theirs/saved")


def test_the_real_consuls_lock_runs_its_command_alone(consul: Consul, agent: Agent, tmp_path: Path) -> None:
    # 15 s of lock-delay hold after a holder that died only: one that ends gives the lock back.
    counter = tmp_path / "n"
    counter.write_text("0")
    script = f"n=$(cat {counter}); echo $((n + 1)) > {counter}"
    for _ in range(2):
        done = consul("lock", "-verbose", "theirs/lock", script)
        assert done.status == 0, done.out + done.err
    assert counter.read_text().strip() == "2"
    # It ends its session while it exits, and does not wait for that: at worst the session ends by its TTL of 15 s.
    eventually("its sessions are over", lambda: agent.api.get("/v1/session/list").json() == [], 40)


def test_the_real_consul_makes_intentions(consul: Consul, agent: Agent) -> None:
    _said(consul("intention", "create", "-deny", "theirs-a", "theirs-b"))
    checked = consul("intention", "check", "theirs-a", "theirs-b")
    assert checked.out == "Denied\n"
    assert agent.rostra("intention", "check", "theirs-a", "theirs-b").out == "Denied\n"
    _said(consul("intention", "delete", "theirs-a", "theirs-b"))
    assert _said(consul("intention", "check", "theirs-a", "theirs-b")) == "Allowed\n"


def test_the_real_consul_runs_our_agent(consul: Consul, agent: Agent) -> None:
    assert _said(consul("reload")) == "Configuration reload triggered\n"
    assert _said(consul("maint", "-enable", "-reason=theirs")) == "Node maintenance is now enabled\n"
    assert _said(consul("maint")) == agent.said("maint") == "Node:\n  Name:   cli-node\n  Reason: theirs\n\n"
    assert _said(consul("maint", "-disable")) == "Node maintenance is now disabled\n"
    assert _said(consul("info")).splitlines()[0] == "agent:"
    for words in (["keyring", "-list"], ["force-leave", "nope"], ["join", "127.0.0.1:1"]):
        theirs = consul(*words)
        ours = agent.rostra(*words)
        assert theirs.status == ours.status == 1
        assert theirs.out == ours.out


def test_dev_agent_that_tries_to_join_leaves_no_key_in_the_current_directory(tmp_path):
    (current := tmp_path / "current").mkdir()
    ports = [f"-{name}-port={kept_port()}" for name in ("http", "dns", "server", "serf-lan", "grpc")]
    argv = [*ROSTRA, "agent", "-dev", *ports, f"-join=127.0.0.1:{kept_port()}"]
    done = run(argv, cwd=current, env={**os.environ, "XDG_STATE_HOME": str(tmp_path)}, timeout_s=90)
    assert "cannot join" in done.err
    assert list(current.iterdir()) == []


def test_an_unreachable_consul_is_not_blamed_on_the_address_of_rostra():
    done = run([*ROSTRA, "migrate", "agent", f"-from=127.0.0.1:{kept_port()}"])
    assert done.err.endswith("Start it, or name another with -from\n")

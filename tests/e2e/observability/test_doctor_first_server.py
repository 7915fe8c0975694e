"""`rostra doctor` on the first server of a cluster, which has no `retry_join` and no systemd unit."""

import json

import pytest

from tests.support.processes import ProcessCluster, eventually

pytestmark = [pytest.mark.slow, pytest.mark.long]


@pytest.fixture(scope="module")
def reports(module_processes, tmp_path_factory):
    """The findings by name while the server runs, is stopped, and has a damaged Raft log."""
    cluster = ProcessCluster(module_processes, ["s1", "s2", "s3"], [])
    cluster.start()
    cluster.wait_until_healthy()
    first = cluster.agents["s1"]
    directory = tmp_path_factory.mktemp("config")
    ports = {"http": first.ports.http, "dns": -1, "server": first.ports.server, "serf_lan": first.ports.serf}
    settings = {"node_name": "s1", "server": True, "data_dir": str(first.data_dir), "ports": ports}
    (directory / "node.json").write_text(json.dumps(settings | {"bind_addr": first.host, "client_addr": first.host}))
    (directory / "recovery.key").touch()
    (first.data_dir / "agent.log").touch()  # as after `rostra init -start`

    def doctor():
        report = json.loads(module_processes.rostra("doctor", f"-config-dir={directory}", "-format=json").out)
        return {one["Name"]: one for one in report["Findings"]}

    trust_files = [agent.data_dir / "tls" / "trust.json" for agent in cluster.agents.values()]
    eventually("the nodes have certificates", lambda: all(path.exists() for path in trust_files))
    found = {"running": doctor()}
    first.said("operator", "cluster-ca", "drop-secret")
    eventually("the secret is dropped", lambda: not json.loads(trust_files[0].read_text())["enrolment"], 60)
    (directory / "recovery.key").unlink()
    first.process.kill_tree()
    found["stopped"] = doctor()
    with min(first.data_dir.glob("server/raft/journal-*")).open("r+b") as journal:
        journal.seek(500)
        journal.write(b"damage")
    module_processes.restart(first)
    eventually("the server process has given up", lambda: "is not restarted" in first.process.log, 60)
    return found | {"damaged": doctor()}


@pytest.mark.parametrize("name", ["join-secret", "recovery-key"])
def test_remedy_closes_the_checklist_item(reports, name):
    assert "Fix: " in reports["running"][name]["Found"]
    assert reports["stopped"][name]["Found"] == ""


def test_stopped_server_tests_the_other_servers(reports):
    assert {reports["stopped"][name]["Status"] for name in ("server-ports", "trust", "clock")} == {"healthy"}


def test_advice_needs_no_systemd(reports):
    fix = reports["stopped"]["agent"]["Mend"]
    assert fix.startswith("`rostra agent -config-dir=")
    assert "agent.log" in fix


def test_damaged_raft_log_is_one_failure(reports):
    assert [name for name, one in reports["damaged"].items() if one["Status"] == "fault"] == ["data-files"]

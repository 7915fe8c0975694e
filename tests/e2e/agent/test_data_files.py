"""Every file that real nodes write is declared, and damage to it has the declared effect."""

import ctypes
import json
import os
import shutil

import pytest

from rostra.agent.config import load
from rostra.cli.doctor import startup
from rostra.runtime.storage.data_files import classify
from tests.support.marks import long_except
from tests.support.processes import ROSTRA, ProcessCluster, eventually

pytestmark = pytest.mark.slow

PR_CAPBSET_DROP = 24
FILE_CAPABILITIES = (1, 2)  # CAP_DAC_OVERRIDE and CAP_DAC_READ_SEARCH
CONTENTS = {
    "empty": lambda data: b"",
    "truncated": lambda data: data[: min(len(data) // 2, 30)],
    "not UTF-8": lambda data: b"\xff\xfe" * 50,
    "wrong shape": lambda data: b'{"format": [1], "id": 2}',
}
KINDS = (*CONTENTS, "directory", "unreadable")
#: Their content is replaced or ignored without being parsed by Rostra.
UNPARSED = ("server/health-history.db-wal", "server/health-history.db-shm")
#: The node ID is rebuilt from the certificate, and only another server has the seal keys.
SOURCES = ("tls/issued.pem", "seal-keys/*")


def obey_permissions():
    for capability in FILE_CAPABILITIES:
        ctypes.CDLL(None).prctl(PR_CAPBSET_DROP, capability, 0, 0, 0)


def damage(path, kind):
    if kind == "unreadable":
        path.chmod(0)
        return
    data = path.read_bytes() if path.is_file() else b""
    path.unlink()
    if kind == "directory":
        path.mkdir()
    else:
        path.touch(mode=0o600)
        path.write_bytes(CONTENTS[kind](data))


def files_of(directory):
    found = {path: classify(str(path.relative_to(directory))) for path in sorted(directory.rglob("*"))}
    assert [path for path, declared in found.items() if declared is None] == [], "declare them in data_files.py"
    return {path: declared for path, declared in found.items() if declared.kind not in ("directory", "output")}


def contents_of(directory):
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file() and "lock" not in path.name}


@pytest.fixture(scope="module")
def crashed(module_processes):
    """A server and a client that were killed, so that they left all their files."""
    flag = '-hcl=acl { enabled = true, default_policy = "allow", enable_token_persistence = true }'
    cluster = ProcessCluster(module_processes, ["s1"], ["c1"], flag)
    cluster.start()
    cluster.wait_until_healthy()
    for agent in cluster.agents.values():
        agent.api.done("/v1/agent/service/register", {"Name": "web", "Port": 1, "Connect": {"SidecarService": {}}})
        agent.api.done("/v1/agent/check/register", {"Name": "disk", "TTL": "1h"})
        agent.api.done("/v1/agent/maintenance?enable=true")
        agent.api.done("/v1/agent/token/replication", {"Token": "s3cret"})
        agent.said("history", "list")
        eventually("the node has a certificate", (agent.data_dir / "tls" / "trust.json").exists)
    for agent in cluster.agents.values():
        agent.process.kill_tree()
        files_of(agent.data_dir)
        shutil.copytree(agent.data_dir, f"{agent.data_dir}.copy", ignore=shutil.ignore_patterns("*.sock", "envoy"))
    return cluster


@pytest.fixture
def nodes(crashed):
    for agent in crashed.agents.values():
        shutil.rmtree(agent.data_dir)
        shutil.copytree(f"{agent.data_dir}.copy", agent.data_dir)
        (agent.data_dir / "agent.sock").touch()
    yield crashed
    for agent in crashed.agents.values():
        if agent.process.popen.poll() is None:
            agent.process.kill_tree()


@pytest.mark.parametrize("kind", long_except(KINDS, "truncated"))
@pytest.mark.long
def test_nodes_set_aside_all_expendable_files_and_stay_in_maintenance(module_processes, nodes, kind):
    expected = set()
    for agent in nodes.agents.values():
        for path, declared in files_of(agent.data_dir).items():
            if not declared.is_essential and declared.pattern not in SOURCES:
                damage(path, kind)
                if declared.kind == "file" and declared.pattern not in UNPARSED:
                    expected.add((agent.name, f"file {declared.pattern}"))
        assert startup.files_problem(load(agent.argv[1:])) == ""
        agent.process = module_processes.start([*ROSTRA, *agent.argv], preexec_fn=obey_permissions)

    def all_are_reported():
        assert [(name, part) for name, part in expected if part not in nodes.agents[name].process.log] == []
        return True

    nodes.wait_until_healthy()
    eventually("each file is reported", all_are_reported)
    for agent in nodes.agents.values():
        assert "_node_maintenance" in agent.api.get("/v1/agent/checks").json()
        assert agent.api.write_key("key", "value")
        assert "Traceback" not in agent.process.log


@pytest.mark.parametrize("kind", KINDS[:-1])
def test_startup_checks_name_each_damaged_essential_file_and_change_nothing(nodes, kind):
    for agent in nodes.agents.values():
        config = load(agent.argv[1:])
        for path, declared in files_of(agent.data_dir).items():
            if declared.is_essential and not declared.caveat:
                intact = shutil.copy(path, f"{agent.data_dir}.intact")
                damage(path, kind)
                before = contents_of(agent.data_dir)

                problem = startup.format_problem(config) or startup.files_problem(config)
                assert str(path) in problem
                assert "restore" in problem.lower() or "Put back" in problem
                assert contents_of(agent.data_dir) == before
                shutil.rmtree(path, ignore_errors=True)
                os.replace(intact, path)


@pytest.mark.parametrize(("name", "file"), [("c1", "format"), ("c1", "acl-tokens.json"), ("s1", "tls/node.key")])
def test_doctor_prints_the_error_that_stops_the_node(module_processes, nodes, tmp_path, name, file):
    agent = nodes.agents[name]
    damage(agent.data_dir / file, "empty")
    ports = {"http": agent.ports.http, "dns": -1, "server": agent.ports.server, "serf_lan": agent.ports.serf}
    settings = {"node_name": name, "server": name == "s1", "data_dir": str(agent.data_dir), "ports": ports}
    settings |= {"bind_addr": agent.host, "client_addr": agent.host, "acl": {"enable_token_persistence": True}}
    (tmp_path / "node.json").write_text(json.dumps(settings))

    assert module_processes.restart(agent).process.wait(30) == 78
    report = json.loads(module_processes.rostra("doctor", f"-config-dir={tmp_path}", "-format=json").out)
    (finding,) = [one for one in report["Findings"] if str(agent.data_dir / file) in one["Found"]]
    assert finding["Found"] in agent.process.log
    assert finding["Mend"] in agent.process.log
    assert (agent.data_dir / file).read_bytes() == b""

"""Clusters that `rostra init` makes on one machine, where all nodes share the user's loopback key."""

import json
import os
import re
import shutil
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from rostra.agent.config import load
from rostra.cli.doctor import startup
from rostra.runtime.tls.secret import local_secret, local_secret_path
from tests.support.processes import ROSTRA, Api, Done, Ports, Processes, eventually, is_alive, new_host, run, send

pytestmark = [pytest.mark.e2e, pytest.mark.slow]


class Machine:
    """Each node has its own address and its own ports."""

    def __init__(self, processes: Processes) -> None:
        self.processes = processes
        self.root = processes.directory
        self.token_file = self.root / "management.token"
        self.nodes: dict[str, tuple[str, Ports]] = {}
        local_secret(local_secret_path(processes.env))

    def init(self, name: str, *flags: str) -> Done:
        return run([*ROSTRA, "init", *self.prepare(name), *flags], env=self.processes.env, timeout_s=120)

    def prepare(self, name: str) -> list[str]:
        """Give a node its address and ports, and return its flags."""
        host = new_host()
        ports = Ports.free(host)
        self.nodes[name] = host, ports
        (self.root / name).mkdir(exist_ok=True)
        numbers = {"http": ports.http, "dns": ports.dns, "server": ports.server, "serf_lan": ports.serf}
        (self.root / name / "ports.json").write_text(json.dumps({"ports": numbers}))
        words = [f"-node={name}", f"-bind={host}", f"-client={host}", f"-config-dir={self.root / name}"]
        return [*words, f"-data-dir={self.root / name}/data"]

    def api(self) -> Api:
        host, ports = self.nodes["s1"]
        return Api(host, ports.http)

    def join_token(self, **fields: str) -> str:
        return (
            self.api()
            .put(f"/v1/operator/join-token?token={self.token_file.read_text().strip()}", fields)
            .json()["Token"]
        )

    def members(self) -> dict[str, int]:
        """Their LAN ports, by name."""
        found = self.api().get(f"/v1/agent/members?token={self.token_file.read_text().strip()}").json()
        return {one["Name"]: one["Port"] for one in found}

    def log(self, name: str) -> str:
        return "".join(file.read_text() for file in (self.root / name / "data").glob("*.log"))


@pytest.fixture(scope="module")
def machine(module_processes: Processes) -> Iterator[Machine]:
    found = Machine(module_processes)
    try:
        done = found.init("s1", "-start", f"-management-token-file={found.token_file}")
        assert done.status == 0, done.err
        assert found.token_file.read_text().strip() not in done.out
        assert "admits one client" in done.out
        done = found.init("s2", "-start", f"-join={found.join_token(Role='server')}")
        assert done.status == 0, done.err
        yield found
    finally:
        pids = [int(file.read_text()) for file in found.root.glob("*/data/agent.pid")]
        for pid in pids:
            send(pid, signal.SIGTERM)
        eventually("the agents have stopped", lambda: not any(map(is_alive, pids)), 20)


@pytest.mark.parametrize("server", ["s1", "s2"])
def test_node_with_only_the_loopback_key_is_not_admitted(machine: Machine, server: str) -> None:
    host = new_host()
    address, ports = machine.nodes[server]
    data = machine.root / f"uninvited-{server}"
    flags = [f"-node={data.name}", f"-bind={host}", f"-client={host}", f"-data-dir={data}", *Ports.free(host).flags]
    agent = machine.processes.start([*ROSTRA, "agent", *flags, f"-retry-join={address}:{ports.serf}"])
    eventually("it has tried to join", lambda: "join token" in agent.log or data.name in machine.members(), 20)
    agent.stop()
    assert data.name not in machine.members()
    assert not (data / "tls/issued.pem").exists()


def test_joined_node_does_not_fall_back_to_the_loopback_key(machine: Machine) -> None:
    assert machine.init("c1", f"-join={machine.join_token()}").status == 0
    assert json.loads((machine.root / "c1/data/tls/trust.json").read_text())["enrolment"] is False


def test_server_that_joined_by_token_is_listed_with_its_own_port(machine: Machine) -> None:
    eventually("the leader has recorded it", lambda: machine.members()["s2"] == machine.nodes["s2"][1].serf)


@pytest.mark.parametrize("name", ["s1", "s2"])
def test_new_host_stores_its_mesh(machine: Machine, name: str) -> None:
    written = load([f"-config-dir={machine.root / name}"])
    assert written.offline_mesh
    assert written.offline_http
    assert written.replace_forwarded_headers


@pytest.mark.parametrize("name", ["s1", "s2"])
def test_no_file_of_a_new_node_is_readable_by_others(machine: Machine, name: str) -> None:
    paths = [machine.root / name / "data" / one for one in ("node-id", "agent.pid", "agent.log", "server/socket")]
    assert [path for path in paths if path.stat().st_mode & 0o077] == []


def test_logs_of_a_new_cluster_give_no_wrong_advice(machine: Machine) -> None:
    logs = machine.log("s1") + machine.log("s2")
    assert logs.count("agent is running") == 2
    assert [text for text in ("anonymous", "acl bootstrap", "skipped") if text in logs] == [], logs
    assert all("admitted automatically" in line for line in logs.splitlines() if "add-peer" in line), logs


@pytest.mark.long
def test_printed_remedy_replaces_a_server_with_a_damaged_raft_log(machine: Machine) -> None:
    def rostra(*words: str) -> Done:
        host, ports = machine.nodes["s1"]
        target = {"CONSUL_HTTP_ADDR": f"{host}:{ports.http}", "CONSUL_HTTP_TOKEN_FILE": str(machine.token_file)}
        return run([*ROSTRA, *words], env=machine.processes.env | target, timeout_s=120)

    directory = machine.root / "s3"
    assert machine.init("s3", "-start", f"-join={machine.join_token(Role='server')}").status == 0
    eventually("it is a Raft peer", lambda: "s3" in rostra("operator", "raft", "list-peers").out, 20)
    journal = eventually("it has a Raft log", lambda: next(directory.glob("data/server/raft/journal-*"), None), 20)
    pid = int((directory / "data/agent.pid").read_text())
    send(pid, signal.SIGTERM)
    eventually("it has stopped", lambda: not is_alive(pid), 20)
    with journal.open("r+b") as file:
        file.write(b"damaged")

    remedy = startup.files_problem(load([f"-config-dir={directory}"]))

    assert remedy.count("replace this server") == 1
    assert "delete its rostra.hcl" in remedy
    remove, create_token, join = re.findall("`rostra ((?:operator raft remove|join-token|init -join)[^`]*)`", remedy)
    assert rostra(*remove.split()).status == 0
    shutil.rmtree(directory / "data")
    (directory / "rostra.hcl").unlink()
    token = rostra(*create_token.split()).out
    command = [*ROSTRA, *join.split(), "-start", *machine.prepare("s3")]
    joined = run(command, env=machine.processes.env, stdin=token.encode(), timeout_s=120)
    assert joined.status == 0, joined.err
    node_id = (directory / "data/node-id").read_text().strip()
    eventually("its replacement is a Raft peer", lambda: node_id in rostra("operator", "raft", "list-peers").out, 20)


def test_management_token_file_is_private_and_never_overwritten(machine: Machine, tmp_path: Path) -> None:
    assert machine.token_file.stat().st_mode & 0o777 == 0o600
    done = machine.init("other", f"-management-token-file={machine.token_file}")
    assert done.status == 1
    assert "already exists" in done.err
    assert not (machine.root / "other/rostra.hcl").exists()


@pytest.mark.long
def test_init_and_rebuild_start_the_agent_although_their_output_is_closed(machine: Machine) -> None:
    node = machine.root / "piped"
    token = machine.root / "piped.token"
    flags = [*machine.prepare("piped"), "-start", f"-management-token-file={token}"]
    env = {**machine.processes.env, "PYTHONUNBUFFERED": "1"}

    def start(*words: str) -> int:
        reader, writer = os.pipe()
        os.close(reader)
        with open(writer, "wb") as closed:
            done = subprocess.run([*ROSTRA, *words], stdout=closed, stderr=closed, env=env, timeout=120, check=False)
        assert done.returncode == 0
        assert "agent is running" in (node / "data/agent.log").read_text()
        return int((node / "data/agent.pid").read_text())

    pid = start("init", *flags)
    host, ports = machine.nodes["piped"]
    save = ["snapshot", "save", f"-http-addr={host}:{ports.http}", f"-token-file={token}", f"{node}/backup.snap"]
    assert run([*ROSTRA, *save], env=env, timeout_s=60).status == 0
    send(pid, signal.SIGTERM)
    eventually("the agent has stopped", lambda: not is_alive(pid), 30)
    (node / "data").rename(node / "lost")
    assert is_alive(start("recover", "rebuild", *flags, f"-recovery-key={node}/recovery.key", f"{node}/backup.snap"))


def test_init_refuses_to_bootstrap_a_secondary_before_starting_an_agent(processes: Processes) -> None:
    machine = Machine(processes)
    node = machine.root / "secondary"
    node.mkdir()
    (node / "link.hcl").write_text('primary_datacenter = "dc1"\n')
    done = run([*ROSTRA, "init", *machine.prepare("secondary"), "-datacenter=dc2"], env=processes.env, timeout_s=120)
    assert done.status == 1, done.err
    assert "rostra link follow dc1" in done.err, done.err
    assert not (node / "rostra.hcl").exists()
    assert not list((node / "data").iterdir())

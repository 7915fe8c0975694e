"""With the documented units, a lock's program stops before the next holder's starts, however the agent fails."""

from __future__ import annotations

import json
import os
import re
import shutil
import sys
import sysconfig
import time
from collections.abc import Iterable
from pathlib import Path

import pytest

import rostra
from tests.lab.hosts import Host, Lab
from tests.support.processes import REPO, eventually

pytestmark = [pytest.mark.lab, pytest.mark.long]

CLIENTS = ("consul", "rostra")
#: It ignores SIGTERM, so it runs for as long as its client allows.
PROGRAM = 'trap "" TERM; while :; do date +%s.%N >> "/opt/$1.log"; sleep 0.2; done'
LAUNCHER = """#!/usr/bin/python3
import os, signal, sys, time
sys.path.insert(0, "/opt/packages")
if sys.argv[1] == "agent" and os.path.exists("/opt/fault.py"):
    from rostra.agent import run
    exec(open("/opt/fault.py").read())
from rostra.cli.main import main
sys.exit(main())
"""
RESTART = "systemctl restart --no-block rostra"
OF_CLIENTS = {
    "killed": "systemctl kill -s KILL rostra",
    "frozen": "systemctl kill -s STOP rostra",
    "cut-off": "ip link set eth0 down",
    "slow-start": f"echo 'run.load = lambda _: time.sleep(999)' > /opt/fault.py; {RESTART}",
    "frozen-start": f"echo 'run.load = lambda _: signal.raise_signal(19)' > /opt/fault.py; {RESTART}",
    "late-launch": f"echo 'time.sleep(999)' > /opt/fault.py; {RESTART}",
    "broken": f"echo 'sys.exit(1)' > /opt/fault.py; {RESTART}",
    "invalid": f"echo nonsense > /etc/rostra.d/invalid.hcl; {RESTART}",
}
OF_SERVERS = {"s-frozen": "systemctl kill -s STOP rostra-server", "s-cut-off": "ip link set eth0 down"}


@pytest.fixture(scope="module")
def tree(lab: Lab) -> Path:
    """The lab's root tree below a layer with this checkout, Consul and the units."""
    consul = os.environ.get("ROSTRA_CONSUL_BIN")
    if not consul or not (lab.tree / f"usr/bin/python3.{sys.version_info.minor}").exists():
        pytest.skip("needs ROSTRA_CONSUL_BIN, and the Python version of the lab's hosts")
    layer = lab.directory / "layer"
    unused = shutil.ignore_patterns("envoy*", "ansible*", "mypy*", "playwright*")
    shutil.copytree(sysconfig.get_path("purelib"), layer / "opt/packages", ignore=unused)
    shutil.copytree(Path(rostra.__file__).parent, layer / "opt/packages/rostra")
    units = re.findall(r"^```ini\n(.*?)^```", (REPO / "docs/operate/systemd.md").read_text(), re.MULTILINE | re.DOTALL)
    files = {
        "opt/rostra/bin/rostra": LAUNCHER,
        "opt/program": PROGRAM,
        "etc/systemd/system/rostra.service": units[0].replace("RestartSec=2", "RestartSec=90"),
        "etc/systemd/system/rostra-server.service": units[1],
    }
    for name, text in files.items():
        (layer / name).parent.mkdir(parents=True, exist_ok=True)
        (layer / name).write_text(text)
    (layer / "opt/rostra/bin/rostra").chmod(0o755)
    shutil.copy(consul, layer / "opt/rostra/bin/consul")
    return Path(f"{layer}:{lab.tree}")


def start_cluster(lab: Lab, tree: Path, servers: list[str], clients: Iterable[str]) -> None:
    for previous in lab.hosts.values():
        previous.cut_power()
    started = [lab.add(name, tree) for name in (*servers, *clients)]
    for host in started:
        config = {
            "data_dir": "/var/lib/rostra",
            "bind_addr": host.address,
            "encrypt": "U5nMDtFY3HYnsmEwLDyg1p7ZMDPM3bRSS9BKpFwqdbU=",
            "retry_join": [lab.hosts[name].address for name in servers],
            "retry_interval": "1s",
        }
        is_server = host.name in servers
        if is_server:
            config |= {"server": True, "bootstrap_expect": len(servers)}
        host.said("sh", "-c", f"mkdir /etc/rostra.d; echo '{json.dumps(config)}' > /etc/rostra.d/agent.json")
        host.said("useradd", "--system", "rostra")
        host.said("systemctl", "start", "--no-block", *["rostra-server"] * is_server, "rostra")
    for host in started:
        create = ("/opt/rostra/bin/rostra", "session", "create")
        eventually("it has joined", lambda h=host, words=create: not h.call(*words).returncode, 60, every_s=1)


def lock(host: Host, client: str, key: str) -> None:
    host.said("systemd-run", f"/opt/rostra/bin/{client}", "lock", key, f"exec sh /opt/program {key}")


def ran(host: Host, key: str) -> list[float]:
    log = host.directory / f"root/opt/{key}.log"
    return [float(line) for line in log.read_text().split()] if log.exists() else []


@pytest.mark.parametrize(
    ("servers", "faults"),
    [(["a1"], OF_CLIENTS), (["b1", "b2", "b3", *OF_SERVERS], OF_SERVERS)],
    ids=["clients", "servers"],
)
def test_lock_has_one_running_holder(lab: Lab, tree: Path, servers: list[str], faults: dict[str, str]) -> None:
    start_cluster(lab, tree, servers, [name for name in faults if name not in servers])
    rival = lab.hosts[servers[0]]
    holders = {f"{name}.{client}": (lab.hosts[name], client) for name in faults for client in CLIENTS}
    for key, (host, client) in holders.items():
        lock(host, client, key)
    eventually("all hold their lock", lambda: all(len(ran(host, key)) > 15 for key, (host, _) in holders.items()), 60)
    for key in holders:
        lock(rival, "consul", key)
    began = {}
    for name, fault in faults.items():
        lab.hosts[name].said("sh", "-c", fault)
        began[name] = time.time()
    eventually("all locks have moved", lambda: all(len(ran(rival, key)) > 5 for key in holders), 90, every_s=1)
    overlaps = []
    for key, (host, _) in holders.items():
        stopped_s = ran(host, key)[-1] - began[host.name]
        started_s = ran(rival, key)[0] - began[host.name]
        print(f"{key}: stopped after {stopped_s:.1f} s; the next holder started after {started_s:.1f} s")
        if stopped_s >= started_s:
            overlaps.append(key)
    assert overlaps == []


def test_normal_restart_fails_no_request_and_keeps_locks(lab: Lab, tree: Path) -> None:
    start_cluster(lab, tree, ["c1"], ["restarted"])
    host = lab.hosts["restarted"]
    for client in CLIENTS:
        lock(host, client, client)
    eventually("both hold their lock", lambda: all(ran(host, client) for client in CLIENTS), 30)
    host.said("systemd-run", "sh", "-c", "while /opt/rostra/bin/consul kv put a b; do date +%s >> /opt/put.log; done")
    # The restarts outlast the time limit of the first one, which must not hit a later one.
    restarts = "while ((SECONDS < 30)); do systemctl restart rostra; systemctl reset-failed rostra; done"
    host.said("bash", "-ec", restarts)
    pid = host.said("systemctl", "show", "-P", "MainPID", "rostra")
    after_limits = time.time() + 25
    eventually("all still run", lambda: all(ran(host, key)[-1] > after_limits for key in (*CLIENTS, "put")), 30)
    assert host.said("systemctl", "show", "-P", "MainPID", "rostra") == pid

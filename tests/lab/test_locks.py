"""With the documented units, a lock's program stops before the next holder's starts, however the agent fails."""

import os
import shutil
import time
from pathlib import Path

import pytest

from tests.lab.checkout import checkout_layer, start_cluster, write_files
from tests.lab.hosts import Host, Lab
from tests.support.processes import eventually

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.timeout(1800)]

CLIENTS = ("consul", "rostra")
#: It ignores SIGTERM, so it runs for as long as its client allows.
PROGRAM = 'trap "" TERM; while :; do date +%s.%N >> "/opt/$1.log"; sleep 0.2; done'
RESTART = "systemctl restart --no-block rostra"
#: The pause lets the holders reach the agent that can hang.
HANG = (
    "echo 'signal.signal(signal.SIGTTIN, lambda *_: time.sleep(999))' > /opt/fault.py; systemctl restart rostra;"
    " sleep 2; kill -TTIN $(systemctl show -P MainPID rostra)"
)
OF_CLIENTS = {
    "hung-restart": f"{HANG}; {RESTART}",
    "killed": "systemctl kill -s KILL rostra",
    "frozen": "systemctl kill -s STOP rostra",
    "cut-off": "ip link set eth0 down",
    "slow-start": f"echo 'entry.load = lambda _: time.sleep(999)' > /opt/fault.py; {RESTART}",
    "frozen-start": f"echo 'entry.load = lambda _: signal.raise_signal(19)' > /opt/fault.py; {RESTART}",
    "late-launch": f"echo 'time.sleep(999)' > /opt/fault.py; {RESTART}",
    "broken": f"echo 'sys.exit(1)' > /opt/fault.py; {RESTART}",
    "invalid": f"echo nonsense > /etc/rostra.d/invalid.hcl; {RESTART}",
}
OF_SERVERS = {"s-frozen": "systemctl kill -s STOP rostra-server", "s-cut-off": "ip link set eth0 down"}
#: This host's agent goes to another server, so its holders keep their locks.
UNAFFECTED = "s-frozen"


@pytest.fixture(scope="module")
def layer(lab: Lab, wheelhouse: Path) -> Path:
    consul = os.environ.get("ROSTRA_CONSUL_BIN")
    if not consul:
        pytest.skip("needs ROSTRA_CONSUL_BIN")
    layer = checkout_layer(lab, wheelhouse)
    write_files(layer, {"opt/program": PROGRAM})
    shutil.copy(consul, layer / "opt/rostra/bin/consul")
    return layer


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
def test_lock_has_one_running_holder(lab: Lab, layer: Path, servers: list[str], faults: dict[str, str]) -> None:
    start_cluster(lab, layer, servers, [name for name in faults if name not in servers])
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
    kept = {key: host for key, (host, _) in holders.items() if host.name == UNAFFECTED}
    lost = {key: host for key, (host, _) in holders.items() if key not in kept}
    eventually("the lost locks have moved", lambda: all(len(ran(rival, key)) > 5 for key in lost), 90, every_s=1)
    moved_at = time.time()
    eventually("the other holders run", lambda: all(ran(host, key)[-1] > moved_at for key, host in kept.items()), 10)
    assert [key for key in kept if ran(rival, key)] == []
    overlaps = []
    for key, host in lost.items():
        stopped_s = ran(host, key)[-1] - began[host.name]
        started_s = ran(rival, key)[0] - began[host.name]
        print(f"{key}: stopped after {stopped_s:.1f} s; the next holder started after {started_s:.1f} s")
        if stopped_s >= started_s:
            overlaps.append(key)
    assert overlaps == []


def test_normal_restart_fails_no_request_and_keeps_locks(lab: Lab, layer: Path) -> None:
    start_cluster(lab, layer, ["c1"], ["restarted"])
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

"""The HTTP ports accept connections before the agent's large imports, and early requests wait."""

import json
import signal
import socket
import sys
from http.client import HTTPConnection
from pathlib import Path

import pytest

from rostra.agent.config import Config
from rostra.agent.http.server import sockets
from rostra.runtime.storage.data_directory import DataDirectory
from tests.support.processes import Ports, Process, Processes, eventually, new_host

#: An agent that prints its modules and waits for SIGUSR1 before it imports `run.py`.
PAUSING = """
import signal, sys, time
from rostra.cli.main import main
from rostra.runtime.process import stored_sockets

def pause(event, arguments):
    if event == "import" and arguments[0] == "rostra.agent.run":
        signal.signal(signal.SIGUSR1, lambda *_: resumed.append(True))
        print(*sys.modules, "PAUSED", file=sys.__stderr__, flush=True)
        while not resumed:
            time.sleep(0.01)

resumed = []
stored_sockets.STARTUP_S = float(sys.argv.pop(1))
sys.addaudithook(pause)
sys.exit(main())
"""
LARGE = {"cryptography", "structlog", "uvloop", "rostra.agent.cluster", "rostra.server.raft", "rostra.server.state"}
OWN_MODULES_MAX = 155  # including packages
PATIENCE_S = 100


def paused(processes: Processes, host: str, ports: Ports, *flags: str, limit_s: float = PATIENCE_S) -> Process:
    argv = ["agent", f"-bind={host}", f"-client={host}", f"-data-dir={processes.directory}/data", *ports.flags, *flags]
    process = processes.start([sys.executable, "-P", "-c", PAUSING, str(limit_s), *argv])
    eventually("the agent pauses", lambda: "PAUSED" in process.log, PATIENCE_S)
    return process


def test_sdk_test_server_listens_before_the_large_imports(processes: Processes) -> None:
    host = new_host()
    ports = Ports.free(host)
    https_host = new_host()
    https_port = Ports.free(https_host).http
    path = f"{processes.directory}/http.sock"
    settings = f"""
        addresses {{ http = "{host} unix://{path}"  https = "{https_host}" }}
        ports {{ https = {https_port} }}
        connect {{ ca_config {{ cluster_id = "11111111-2222-3333-4444-555555555555" }} }}
    """
    modules = paused(processes, host, ports, "-server", "-bootstrap", f"-hcl={settings}").log.split()
    socket.create_connection((host, ports.http)).close()
    socket.create_connection((https_host, https_port)).close()
    with socket.socket(socket.AF_UNIX) as client:
        client.connect(path)
    assert not LARGE.intersection(modules)
    assert sum(name.startswith("rostra.") for name in modules) <= OWN_MODULES_MAX


def test_early_requests_find_the_configured_services(processes: Processes) -> None:
    host = new_host()
    ports = Ports.free(host)
    path = f"{processes.directory}/http.sock"
    settings = f'service {{ name = "web" }} addresses {{ http = "{host} unix://{path}" }}'
    agent = paused(processes, host, ports, f"-hcl={settings}")
    clients = [HTTPConnection(host, ports.http, timeout=PATIENCE_S), HTTPConnection("localhost")]
    clients[1].sock = socket.socket(socket.AF_UNIX)
    clients[1].sock.connect(path)
    for client in clients:
        client.request("GET", "/v1/agent/services")
    agent.send(signal.SIGUSR1)
    for client in clients:
        assert list(json.load(client.getresponse())) == ["web"]
        client.close()


def test_early_connection_is_closed_if_the_agent_cannot_start(processes: Processes) -> None:
    host = new_host()
    ports = Ports.free(host)
    agent = paused(processes, host, ports, f"-pid-file={processes.directory}/missing/pid")
    with socket.create_connection((host, ports.http), timeout=PATIENCE_S) as client:
        agent.send(signal.SIGUSR1)
        with pytest.raises(ConnectionResetError):
            client.recv(1)
    assert agent.popen.wait(PATIENCE_S) == 1


def test_slow_start_closes_the_port_until_the_agent_serves(processes: Processes) -> None:
    host = new_host()
    ports = Ports.free(host)
    agent = paused(processes, host, ports, limit_s=1)
    with pytest.raises(ConnectionError), socket.create_connection((host, ports.http), timeout=PATIENCE_S) as client:
        client.recv(1)
    agent.send(signal.SIGUSR1)
    eventually("the agent runs", lambda: "agent is running" in agent.log, PATIENCE_S)
    socket.create_connection((host, ports.http)).close()


def test_port_stays_closed_during_an_unexpected_restart(processes: Processes) -> None:
    host = new_host()
    ports = Ports.free(host)
    DataDirectory.lock(processes.directory / "data", "agent.lock").release()
    paused(processes, host, ports)
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection((host, ports.http))


def test_second_agent_leaves_the_addresses_of_the_first_alone(processes: Processes) -> None:
    path = Path(processes.directory, "http.sock")
    with socket.create_server(("127.0.0.1", 0)) as tcp, sockets.listen_unix(str(path), 0o600, ("", "")):
        before = path.stat().st_ino
        sockets.open_early(Config(http_addrs=("127.0.0.1", f"unix://{path}"), http_port=tcp.getsockname()[1]))
        assert path.stat().st_ino == before

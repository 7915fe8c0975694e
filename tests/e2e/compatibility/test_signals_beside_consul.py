"""Each catchable signal ends a long-running command only if it ends Consul's command of that name.

Both programs are compared with one table, so that no test has to wait for an exit that may not come.
"""

import itertools
import signal
import socket
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.processes import ROSTRA, Agent, Api, Ports, Process, Processes, eventually, new_host, send
from tests.support.real_consul import CONSUL, needs_consul

pytestmark = [pytest.mark.e2e, pytest.mark.slow, pytest.mark.no_fork]

CATCHABLE = signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP}
ENDING = {signal.Signals[f"SIG{name}"] for name in "HUP INT QUIT ILL TRAP ABRT BUS FPE SEGV TERM STKFLT SYS".split()}  # noqa: SIM905
NODE = "-node=n -bind={host} -client={host} {ports}"
SHARED = {
    "agent": f"agent -dev {NODE} -hcl=ports{{{{grpc=-1,serf_wan=-1}}}}",
    "connect proxy": "connect proxy -service=web -upstream=db:{port}",
    "lock": "lock -shell=false {host} sleep 600",
    "monitor": "monitor -log-level=debug",
    "watch": "watch -type=key -key={host} cat",
}
OWN = {
    "connect proxies": f"connect proxies {NODE} -data-dir={{directory}}",
    "server": f"server {NODE} -data-dir={{directory}} -bootstrap-expect=1",
    "snapshot agent": "snapshot agent -local-path={directory} -interval=1h",
}
RELOADING = ("agent", "connect proxies", "server")
CASES = [
    *(pytest.param(ROSTRA, name, id=f"rostra {name}") for name in SHARED | OWN),
    *(pytest.param([CONSUL], name, id=f"consul {name}", marks=needs_consul) for name in SHARED),
]
_numbers = itertools.count()


def ending_signals(program: list[str], name: str) -> set[int]:
    """Return the signals that end a command. The only difference: released units restart an agent with SIGUSR2."""
    ending = ENDING - {signal.SIGHUP} if name in RELOADING else ENDING
    return ending | {signal.SIGUSR2} if (program, name) == (ROSTRA, "agent") else ending


@pytest.fixture(scope="module")
def agent(module_processes: Processes) -> Agent:
    return module_processes.dev("signals", "-log-level=debug")


def started(processes: Processes, agent: Agent, program: list[str], name: str) -> tuple[Process, Callable[[], object]]:
    """Start a command, and wait until it works. Also return a function that tests whether it still does."""
    host = new_host()
    ports = Ports.free(host)
    port = Ports.free("127.0.0.1").http
    directory = processes.directory / host
    directory.mkdir(mode=0o700)
    words = (SHARED | OWN)[name].format(host=host, ports=" ".join(ports.flags), port=port, directory=directory)
    process = processes.start([*program, *words.split()], env={"CONSUL_HTTP_ADDR": agent.api.address})

    def prints_more() -> bool:
        before = process.log

        def has_printed() -> bool:
            agent.api.write_key(host, str(number := next(_numbers)))
            agent.api.done("/v1/agent/service/register", {"Name": "logged", "Tags": [str(number)]})
            return process.log != before

        return eventually("more output", has_printed)

    probes: dict[str, Callable[[], object]] = {
        "agent": lambda: Api(host, ports.http).get("/v1/health/node/n").json(),
        "connect proxy": lambda: socket.create_connection(("127.0.0.1", port)).close() is None,
        "lock": lambda: Path(f"/proc/{process.tree()[-1]}/comm").read_text() == "sleep\n",
        "monitor": prints_more,
        "watch": prints_more,
        "connect proxies": lambda: list(directory.iterdir()) and signal.SIGTERM in signals_of(process.pid, "SigCgt"),
        "server": lambda: socket.create_connection((host, ports.server)).close() is None,
        "snapshot agent": lambda: list(directory.glob("*.snap")),
    }
    eventually(f"{name} works", probes[name])
    return process, probes[name]


def signals_of(pid: int, field: str) -> set[int]:
    mask = int(Path(f"/proc/{pid}/status").read_text().partition(f"{field}:")[2].split()[0], 16)
    return {number for number in CATCHABLE if mask >> (number - 1) & 1}


def end(process: Process, number: int) -> None:
    """End a command with a signal. Consul's `lock` may leave its program running, so that is killed afterwards."""
    tree = process.tree()
    process.send(number)
    process.wait(20)
    for pid in tree[1:]:
        send(pid, signal.SIGKILL)


@pytest.mark.parametrize(("program", "name"), CASES)
def test_command_works_after_every_other_signal(processes, agent, program, name):
    process, works = started(processes, agent, program, name)
    for number in sorted(CATCHABLE - ending_signals(program, name)):
        process.send(number)
        eventually("it arrives", lambda: process.popen.poll() is not None or not signals_of(process.pid, "ShdPnd"))
        process.send(signal.SIGCONT)
        assert process.popen.poll() is None, f"signal {number} or the one before it has ended it: {process.log}"
    eventually(f"{name} still works", works)
    assert process.popen.poll() is None
    assert "Traceback" not in process.log
    end(process, signal.SIGTERM)


@pytest.mark.long
@pytest.mark.parametrize(("program", "name"), CASES)
def test_command_ends_at_each_ending_signal(processes, agent, program, name):
    for number in sorted(ending_signals(program, name)):
        end(started(processes, agent, program, name)[0], number)

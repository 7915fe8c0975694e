"""`rostra lock` holds its lock for as long as any process of its program runs, and its status says what happened."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.processes import ROSTRA, Agent, Process, Processes, eventually, gone, new_host
from tests.support.wrappers import WRAPPERS

pytestmark = [pytest.mark.e2e, pytest.mark.slow, pytest.mark.no_fork]

#: Writes its PID, and after SIGTERM `stopping`. It exits, with `finished`, when the file `go` exists.
#: It uses builtins for that, because a second SIGTERM would end a child.
JOB = """
cd "$0"
trap 'true >stopping' TERM
echo $$ >pid.new && mv pid.new pid
until [ -e go ]; do sleep 0.02; done
true >finished
"""


@pytest.fixture(scope="module")
def agent(module_processes: Processes) -> Agent:
    return module_processes.dev("lock", "-log-level=err")


class Holder:
    def __init__(self, processes: Processes, agent: Agent, directory: Path, words, program=ROSTRA, **options) -> None:
        self.agent = agent
        self.directory = directory
        self.key = new_host()
        flags = [word for word in words if word.startswith("-wait")]
        argv = [*program, "lock", "-shell=false", *flags, self.key, *words[len(flags) :], "sh", "-c", JOB, directory]
        self.lock: Process = processes.start(argv, env={"CONSUL_HTTP_ADDR": agent.api.address}, **options)
        self.pid = int(eventually("the job runs", (directory / "pid").read_text, 30))

    def session(self) -> str | None:
        return json.loads(self.agent.api.get(f"/v1/kv/{self.key}/.lock").body or "[{}]")[0].get("Session")

    def wait_for(self, name: str, within_s: float = 10) -> None:
        eventually(name, (self.directory / name).exists, within_s)

    def finish(self) -> None:
        (self.directory / "go").touch()
        self.wait_for("finished")


@pytest.fixture
def holder(processes, agent, tmp_path):
    yield lambda *words, **options: Holder(processes, agent, tmp_path, words, **options)
    (tmp_path / "go").touch()


@pytest.fixture
def as_consul(tmp_path):
    (tmp_path / "consul").write_text("import sys; from rostra.cli.main import main; sys.exit(main())")
    return [sys.executable, str(tmp_path / "consul")]


@pytest.mark.parametrize("wrapper", WRAPPERS)
def test_wrapped_program_gets_sigterm_and_time_to_stop_under_the_lock(holder, wrapper):
    held = holder(*WRAPPERS[wrapper])
    held.lock.send(signal.SIGTERM)
    held.wait_for("stopping")
    held.lock.send(signal.SIGTERM)  # `timeout` sends it twice
    assert held.session()
    held.finish()
    assert held.lock.wait(10) == 0
    assert not held.session()


def test_lost_lock_kills_a_wrapped_program_that_does_not_stop(holder, agent):
    held = holder(*WRAPPERS["timeout"], *WRAPPERS["double fork"])
    agent.api.put(f"/v1/session/destroy/{held.session()}")
    assert held.lock.wait(20) == 2
    assert (held.directory / "stopping").exists()
    assert gone([held.pid])


@pytest.mark.long
def test_program_that_needed_sigkill_is_no_success(holder):
    held = holder(*WRAPPERS["shell"])
    held.lock.send(signal.SIGTERM)
    assert held.lock.wait(20) == 2
    assert f"{held.pid} (sh)" in held.lock.log


def test_lock_waits_for_a_background_process_and_does_not_signal_it(holder):
    held = holder(*WRAPPERS["double fork"])
    eventually("lock names it", lambda: f"{held.pid} (sh)" in held.lock.log)
    assert held.session()
    held.finish()
    assert held.lock.wait(10) == 0
    assert not (held.directory / "stopping").exists()


@pytest.mark.parametrize("how", ["flag", "name"])
def test_daemon_can_be_left_running(holder, as_consul, how):
    daemon = WRAPPERS["double fork"]
    held = holder("-wait-background=false", *daemon) if how == "flag" else holder(*daemon, program=as_consul)
    assert held.lock.wait(10) == 0
    held.finish()
    assert not (held.directory / "stopping").exists()


def test_child_that_lock_inherited_is_not_part_of_the_program(holder, tmp_path):
    held = holder(program=["sh", "-c", f'sleep 600 & echo $! >{tmp_path}/earlier; exec "$@"', "sh", *ROSTRA])
    earlier = int((tmp_path / "earlier").read_text())
    os.kill(keeper_of(held), signal.SIGKILL)
    held.wait_for("stopping")
    held.finish()
    assert held.lock.wait(10) == 2
    assert not gone([earlier])
    os.kill(earlier, signal.SIGKILL)


def keeper_of(held: Holder) -> int:
    return next(pid for pid in held.lock.tree() if b"jobs.keeper" in Path(f"/proc/{pid}/cmdline").read_bytes())


def test_program_is_stopped_under_the_lock_if_the_keeper_is_killed(holder):
    held = holder(*WRAPPERS["setsid"])
    os.kill(keeper_of(held), signal.SIGKILL)
    held.wait_for("stopping")
    assert held.session()
    held.finish()
    assert held.lock.wait(10) == 2


def test_program_gets_sigterm_if_lock_and_its_keeper_are_killed(holder):
    held = holder(*WRAPPERS["shell"])
    keeper = keeper_of(held)
    eventually("the keeper has started the program", lambda: os.getsid(keeper) == keeper)
    for number in (signal.SIGSTOP, signal.SIGKILL):
        os.kill(keeper, number)
        held.lock.send(number)
    held.wait_for("stopping")


def test_killed_lock_on_a_terminal_leaves_no_process(agent, processes, tmp_path):
    terminal = os.openpty()
    argv = [*ROSTRA, "lock", f"-http-addr={agent.api.address}", "-shell=false", new_host()]
    argv += [*WRAPPERS["shell"], "sh", "-c", JOB, tmp_path]
    with subprocess.Popen(argv, stdin=terminal[1], env=processes.env, process_group=0) as lock:
        try:
            pid = int(eventually("the job runs", (tmp_path / "pid").read_text, 30))
            assert os.getpgid(pid) == lock.pid
            lock.kill()
            eventually("the job has been killed", lambda: gone([pid]), 20)
            assert (tmp_path / "stopping").exists()
        finally:
            lock.kill()
            (tmp_path / "go").touch()
            for descriptor in terminal:
                os.close(descriptor)


@pytest.mark.long
def test_program_is_stopped_when_a_frozen_lock_cannot_confirm(holder):
    held = holder(*WRAPPERS["timeout"])
    held.lock.send(signal.SIGSTOP)
    held.wait_for("stopping", 30)
    held.finish()
    held.lock.send(signal.SIGCONT)
    assert held.lock.wait(10) == 2
    assert "Lock lost (it has not been confirmed" in held.lock.log


@pytest.mark.long
@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_lock_keeps_the_lock_and_names_a_process_that_it_may_not_signal(holder):
    without_cap_kill = ["setpriv", "--bounding-set=-kill", *ROSTRA]
    as_nobody = ["setpriv", "--reuid=65534", "--inh-caps=+dac_override", "--ambient-caps=+dac_override"]
    held = holder(*WRAPPERS["shell"], *as_nobody, program=without_cap_kill)
    held.lock.send(signal.SIGTERM)
    eventually("lock names it", lambda: "Cannot end" in held.lock.log and f"{held.pid} (sh)" in held.lock.log, 20)
    assert held.session()
    held.finish()
    held.lock.wait(10)
    assert not held.session()


@pytest.mark.parametrize(("flags", "status"), [([], 0), (["-child-exit-code"], 2)])
def test_as_consul_a_failed_program_has_consuls_status(processes, agent, as_consul, flags, status):
    lock = processes.start([*as_consul, "lock", f"-http-addr={agent.api.address}", *flags, new_host(), "exit 7"])
    assert lock.wait(30) == status


def test_as_consul_a_lost_lock_is_no_success(holder, agent, as_consul):
    held = holder(program=as_consul)
    agent.api.put(f"/v1/session/destroy/{held.session()}")
    held.wait_for("stopping")
    held.finish()
    assert held.lock.wait(10) == 2


def block_signals() -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())


def test_lock_and_agent_stop_although_their_caller_blocked_sigterm(holder, processes):
    held = holder(preexec_fn=block_signals)
    held.lock.send(signal.SIGTERM)
    held.wait_for("stopping")
    other = processes.agent("blocked", "-dev", preexec_fn=block_signals)
    eventually("the agent runs", other.is_registered, 30)
    assert other.process.stop() == 0

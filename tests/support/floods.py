"""Run floods in separate processes, and read the agent's own metrics meanwhile."""

import os
import re
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

from tests.support.processes import REPO, Agent

#: Without turns, a flood holds a loop for seconds.
STEP_MS_MAX = 25
#: The environment of an agent that is to see each such step.
MEASURED = {"ROSTRA_LOOP_TICK_MS": "5"}
#: The CPU time that a long flood must cost the agent.
LONG_FLOOD_WORK_S = 5.0
_TRIES = 4


class Flood:
    """A process of `module` for each of `kinds`, all at once; each is told its kind and `words`."""

    def __init__(self, module: str, kinds: Sequence[str], *words: str) -> None:
        self._running = [
            subprocess.Popen([sys.executable, "-m", module, kind, *words], cwd=REPO, stdout=subprocess.PIPE)
            for kind in kinds
        ]

    @property
    def is_on(self) -> bool:
        return any(process.poll() is None for process in self._running)

    def done(self) -> list[int]:
        """Wait for the processes and return how much each one did."""
        return [int(process.communicate(timeout=60)[0]) for process in self._running]


def mixtures(kinds: Sequence[str]) -> list[list[str]]:
    """Return the floods of a long test: each kind in one of three groups, and eight of the first kind at once."""
    return [*(list(kinds[first::3]) for first in range(3)), [kinds[0]] * 8]


def until_agent_has_worked(agent: Agent) -> Iterator[None]:
    """Give a turn for each long flood. On a busy machine, one flood may put too little load on the agent."""
    began_s = worked_s(agent.process.pid)
    for _ in range(_TRIES):
        yield
        if worked_s(agent.process.pid) - began_s >= LONG_FLOOD_WORK_S:
            return
    raise AssertionError(f"{_TRIES} floods cost the agent less than {LONG_FLOOD_WORK_S:g} s of CPU time")


def until_no_step_is_long(agent: Agent) -> Iterator[None]:
    """Gives a turn for each attack. An attack that holds the loop does so each time; the machine does it by chance."""
    counts = []
    for _ in range(_TRIES):
        before = long_steps(agent, STEP_MS_MAX)
        yield
        counts.append(long_steps(agent, STEP_MS_MAX) - before)
        if not counts[-1]:
            return
    raise AssertionError(f"steps of more than {STEP_MS_MAX} ms in each attack: {counts}")


def long_steps(agent: Agent, above_ms: float) -> int:
    """Return how many steps of the agent's event loop exceeded the limit."""
    text = agent.api.get("/v1/agent/metrics?format=prometheus").text
    counts = dict(re.findall(r'consul_loop_step_bucket\{le="([^"]+)"\} (\S+)', text))
    return int(float(counts["+Inf"]) - float(counts[str(above_ms)]))


def worked_s(pid: int) -> float:
    """The processor time of a process. A wait that is measured by it does not grow where the machine is busy."""
    user, system = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:13]
    return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")


def metric(agent: Agent, name: str) -> float:
    found = agent.api.get("/v1/agent/metrics").json()
    values = {gauge["Name"]: gauge["Value"] for gauge in found["Gauges"]}
    values |= {counter["Name"]: counter["Sum"] for counter in found["Counters"]}
    return float(values[f"consul.{name}"])

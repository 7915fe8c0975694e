"""An agent whose standard error is not read keeps serving, reports the dropped lines, and stops when told to."""

import os
import select

import pytest

from tests.support.processes import Processes, eventually

pytestmark = [pytest.mark.e2e, pytest.mark.slow]


@pytest.fixture
def pipe():
    ends = os.pipe()
    yield ends
    for end in ends:
        os.close(end)


@pytest.mark.long
def test_agent_works_while_its_log_is_not_read(processes: Processes, pipe):
    reader, writer = pipe
    agent = processes.agent("dev", "-dev", preexec_fn=lambda: os.dup2(writer, 2))
    eventually("it is registered", agent.is_registered, 30)
    printed = bytearray()

    def change_checks(numbers):
        for number in numbers:
            check = f"{number:0200}"
            agent.api.done("/v1/agent/check/register", {"Name": check, "TTL": "1h"})
            agent.api.done(f"/v1/agent/check/pass/{check}?note={'x' * 1000}")
            agent.api.done(f"/v1/agent/check/deregister/{check}")

    def read_log():
        while select.select([reader], [], [], 0.1)[0]:
            printed.extend(os.read(reader, 1 << 16))
        return printed.decode(errors="replace")

    change_checks(range(1400))
    assert "log output stderr" in agent.api.get("/v1/agent/conditions").text
    counters = agent.api.get("/v1/agent/metrics").json()["Counters"]
    assert sum(one["Sum"] for one in counters if one["Name"] == "consul.log.lines_dropped") > 0

    eventually("the log gives the number", lambda: "log lines were dropped" in read_log())

    change_checks(range(200))
    assert agent.process.stop() == 0

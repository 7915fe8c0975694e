"""An agent that is told to stop first completes the writes that are under way."""

import signal
import socket
import time

import pytest

from tests.support.processes import Processes, eventually

pytestmark = [pytest.mark.slow, pytest.mark.e2e]

#: Longer than the time in which all of an agent's parts stop.
UPLOAD_S = 2.5


@pytest.mark.alone
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGUSR2])
def test_slow_registration_completes_and_survives_the_restart(processes: Processes, number: int) -> None:
    agent = processes.server()
    body = b'{"Name": "web"}'
    head = b"PUT /v1/agent/service/register HTTP/1.1\r\nHost: a\r\nExpect: 100-continue\r\nContent-Length: %d\r\n\r\n"
    with socket.create_connection((agent.host, agent.ports.http), 60) as client, client.makefile("rb") as response:
        client.sendall(head % len(body))
        assert response.readline().startswith(b"HTTP/1.1 100")

        agent.process.send(number)
        time.sleep(UPLOAD_S)  # paces the upload
        client.sendall(body)

        assert b"HTTP/1.1 200" in response.read()
    assert agent.process.wait(30) == 0
    processes.restart(agent)
    eventually("the service is registered", lambda: "web" in agent.api.get("/v1/agent/services").json(), 30)

"""The proxies' supervisor imports nothing after its start, because it outlives upgrades that replace its files."""

import signal
import sys
from contextlib import ExitStack, closing

import pytest

from tests.support.mesh_entries import entry
from tests.support.processes import EchoServer, eventually, new_host
from tests.support.traffic import ONE_THREAD, App, caller, heard, needs_envoy, reaches, serve, write
from tests.support.websockets import count_echoes, open_websockets

pytestmark = [pytest.mark.e2e, pytest.mark.slow, needs_envoy]

#: Runs the command, and notes each import in the file `late`, once that exists.
PROGRAM = """
import os, sys
from rostra.cli.main import main

def note(event, arguments):
    if event == "import" and os.path.exists(sys.argv[1]):
        with open(sys.argv[1], "a") as late:
            print(arguments[0], file=late)

sys.addaudithook(note)
sys.exit(main(sys.argv[2:]))
"""


def test_supervisor_runs_reloads_and_stops_both_proxies_without_an_import(processes):
    host = new_host()
    data = processes.directory / "data"
    late = processes.directory / "late"
    words = ("connect", "proxies", f"-data-dir={data}", f"-bind={host}")
    unit = processes.start([sys.executable, "-P", "-c", PROGRAM, late, *words])
    eventually("the unit runs", (data / "proxies.lock").exists)
    agent = processes.agent("s1", "-server", "-bootstrap-expect=1", ONE_THREAD, data_dir=data, host=host)
    eventually("the server is ready", agent.is_registered, 15)
    late.touch()

    with ExitStack() as stack:
        write(agent, entry("service-defaults", "api", Protocol="http"))
        serve(agent, "api", stack.enter_context(closing(App(host, "app"))))
        db = stack.enter_context(closing(EchoServer(host, "db")))
        db.name = "db"
        serve(agent, "db", db)
        http, tcp = caller(agent, "web", "api", "db")
        reaches(http, "app")
        eventually("TCP is served", lambda: heard(tcp) == b"db")
        websockets = open_websockets(stack, http, 1)
        unit.send(signal.SIGHUP)
        eventually("Envoy is replaced", lambda: "Envoy has taken over" in unit.log, 20)
        agent.said("intention", "create", "-deny", "web", "api")
        eventually("the stream is reset", lambda: count_echoes(websockets) == 0, 20)
    unit.stop()

    assert late.read_text() == ""

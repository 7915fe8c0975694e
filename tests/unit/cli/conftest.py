"""A real HTTP server that answers what the test says and remembers what it was asked; and the CLI, run in-process."""

import os
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import rostra
from rostra.cli.main import main
from tests.support.agent.fake import Agent, Done


@pytest.fixture
def agent(monkeypatch: pytest.MonkeyPatch) -> Iterator[Agent]:
    agent = Agent()
    thread = threading.Thread(target=agent.server.serve_forever, kwargs={"poll_interval": 0.01})
    thread.start()
    monkeypatch.setenv("CONSUL_HTTP_ADDR", agent.address)
    yield agent
    agent.server.shutdown()
    agent.server.server_close()
    thread.join()


@pytest.fixture
def terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes the output layer treat stdout as a terminal without colour."""
    monkeypatch.setattr("rostra.cli.output.is_terminal", lambda: True)
    monkeypatch.setenv("NO_COLOR", "1")


@pytest.fixture
def rostra_cli(capsys: pytest.CaptureFixture[str]) -> Callable[..., Done]:
    """Runs the CLI with these words, in this process."""

    def run(*words: str) -> Done:
        status = main(list(words))
        out, err = capsys.readouterr()
        return Done(status, out, err)

    return run


@pytest.fixture
def child_environment() -> dict[str, str]:
    """For CLI processes: imports work whether or not the package is installed."""
    source = str(Path(rostra.__file__).parent.parent)
    return {**os.environ, "PYTHONPATH": source}


@pytest.fixture
def rostra_process(child_environment: dict[str, str]) -> Callable[..., subprocess.Popen[bytes]]:
    def start(*words: str, **options: Any) -> subprocess.Popen[bytes]:
        code = "import sys; from rostra.cli.main import main; sys.exit(main())"
        env = {**options.pop("env", os.environ), "PYTHONPATH": child_environment["PYTHONPATH"]}
        return subprocess.Popen([sys.executable, "-c", code, *words], env=env, **options)

    return start

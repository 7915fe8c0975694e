"""The commands of the guide for applications, and its examples for Python and Node.js, as they are written."""

import re
import shlex
import shutil
import sys
from collections.abc import Iterator
from dataclasses import replace

import pytest

from tests.programs.isolation import isolated_network
from tests.support.applications_guide import example
from tests.support.processes import REPO, ROSTRA, Agent, Ports, eventually, processes, run

pytestmark = [pytest.mark.programs, pytest.mark.long]

NODE_CLIENT = REPO / "tests" / "e2e" / "node_client"
HOST = "127.0.0.1"
MANAGEMENT = "management"
ACL = f'acl {{ enabled = true default_policy = "deny" tokens {{ master = "{MANAGEMENT}" agent = "{MANAGEMENT}" }} }}'


@pytest.fixture(scope="module")
def agent() -> Iterator[Agent]:
    """An agent at the libraries' default address, which is free in a new network namespace."""
    with isolated_network(), processes() as started:
        agent = started.agent("s1", "-dev", f"-hcl={ACL}", host=HOST, ports=replace(Ports.free(HOST), http=8500))
        eventually("the node is healthy", lambda: agent.api.get(f"/v1/health/state/passing?token={MANAGEMENT}").json())
        agent.api.done(f"/v1/agent/service/register?token={MANAGEMENT}", {"Name": "api", "Port": 9090})
        eventually("api is listed", lambda: agent.api.get(f"/v1/health/service/api?token={MANAGEMENT}").json())
        yield agent


@pytest.fixture(scope="module")
def token(agent: Agent, tmp_path_factory: pytest.TempPathFactory) -> str:
    directory = tmp_path_factory.mktemp("guide")
    (directory / "web.hcl").write_text(example("Create a token", "hcl"))
    for line in example("Create a token", "sh").splitlines():
        done = run([*ROSTRA, *shlex.split(line)[1:]], env=agent.env | {"CONSUL_HTTP_TOKEN": MANAGEMENT}, cwd=directory)
        assert done.status == 0, done.err
    return re.findall(r"SecretID: +(\S+)", done.out)[0]


def check_example(agent: Agent, token: str, *command: str) -> None:
    done = run(command, env=agent.env | {"CONSUL_HTTP_TOKEN": token}, cwd=NODE_CLIENT)
    assert (done.status, done.out) == (0, f"hello\n{HOST} 9090\n"), done.err
    assert agent.api.get(f"/v1/agent/checks?token={token}").json()["service:web"]["Type"] == "http"
    agent.api.done(f"/v1/agent/service/deregister/web?token={token}")


def test_python(agent: Agent, token: str) -> None:
    check_example(agent, token, sys.executable, "-c", example("Python", "python"))


@pytest.mark.skipif(
    not (shutil.which("node") and (NODE_CLIENT / "node_modules").exists()),
    reason="Node.js or its package is not installed: npm ci --prefix tests/e2e/node_client",
)
def test_node_js(agent: Agent, token: str) -> None:
    check_example(agent, token, "node", "--input-type=module", "--eval", example("Node.js", "javascript"))

"""Reaches the history of an in-process cluster through the HTTP API and the CLI."""

import asyncio
import shlex
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from rostra.cli.main import main
from tests.support.acl_cluster import MANAGEMENT_TOKEN, manage
from tests.support.api.server import Api
from tests.support.cluster.command_output import command_output

Cli = Callable[..., Awaitable[str]]
PAIR = "source=web&destination=db"
EXACT = f"connect/intentions/exact?{PAIR}"


@pytest.fixture
def cli(capsys: pytest.CaptureFixture[str]) -> Cli:
    """Runs a command line, checks its exit status, and returns its output."""

    async def run(api: Api, line: str, status: int = 0, token: str = MANAGEMENT_TOKEN) -> str:
        capsys.readouterr()
        words = [*shlex.split(line), f"-http-addr={api.host}:{api.port}", f"-token={token}"]
        found = await asyncio.to_thread(main, words)
        output = command_output(capsys)
        assert found == status, output
        return output

    return run


async def call(api: Api, method: str, path: str, token: str = MANAGEMENT_TOKEN) -> Any:
    return await api.call(method, f"/v1/{path}", None, {"X-Consul-Token": token})


async def token_with(api: Api, name: str, rules: str) -> str:
    await manage(api, "PUT", "acl/policy", {"Name": name, "Rules": rules})
    token = await manage(api, "PUT", "acl/token", {"Description": f"{name} token", "Policies": [{"Name": name}]})
    return str(token["SecretID"])

"""The Docker check uses the API version that the engine announces.

tests/e2e/agent/test_docker_check.py has a real engine.
"""

import tempfile

import pytest
from aiohttp import web

from rostra.agent.checks import docker
from rostra.agent.checks.spec import CheckSpec


@pytest.mark.parametrize(
    ("headers", "prefix"),
    [({"Api-Version": "1.52"}, "/v1.52"), ({}, ""), ({"Api-Version": "1.52/../x y"}, "")],
)
async def test_requests_name_the_version_from_ping(monkeypatch, headers, prefix):
    paths = []

    async def respond(request):
        paths.append(request.path)
        return web.json_response({"Id": "e", "ExitCode": 0}, headers=headers)

    runner = web.ServerRunner(web.Server(respond))
    await runner.setup()
    with tempfile.TemporaryDirectory() as directory:  # pytest's own is too long for a socket
        await web.UnixSite(runner, f"{directory}/engine").start()
        monkeypatch.setenv("DOCKER_HOST", f"unix://{directory}/engine")
        result = await docker.run(CheckSpec("c", "c", "docker", docker_container_id="web", args=("true",)))
        await runner.cleanup()
    assert result.status == "passing"
    assert paths == ["/_ping", f"{prefix}/containers/web/exec", f"{prefix}/exec/e/start", f"{prefix}/exec/e/json"]

"""`limits {}` on a real agent, applied by a reload. `test_rate_limit.py` tests the arithmetic."""

import http.client
import select
from collections.abc import Callable
from contextlib import ExitStack, closing

import pytest

from tests.support.processes import Agent, Processes, eventually

pytestmark = [pytest.mark.slow, pytest.mark.e2e]


@pytest.fixture(scope="module")
def limited(module_processes: Processes) -> Callable[[str], Agent]:
    """The agent, with these limits from now on."""
    file = module_processes.directory / "limits.hcl"
    file.touch(0o600)
    agent = module_processes.dev("limited", f"-config-file={file}")

    def with_limits(limits: str) -> Agent:
        file.write_text(f"limits {{ {limits} }}")
        agent.api.done("/v1/agent/reload")
        return agent

    return with_limits


def test_token_over_its_blocking_query_limit_gets_429_and_others_do_not(limited: Callable[[str], Agent]) -> None:
    agent = limited("watches_per_token = 1")
    agent.api.done("/v1/kv/watched", b"old")
    path = f"/v1/kv/watched?raw&index={agent.api.get('/v1/kv/watched').headers['X-Consul-Index']}"
    with ExitStack() as stack:
        asked = {}
        readable = select.poll()
        for _ in range(2):
            connection = stack.enter_context(closing(http.client.HTTPConnection(agent.api.address, timeout=100)))
            connection.request("GET", path, headers={"X-Consul-Token": "one"})
            asked[connection.sock.fileno()] = connection
            readable.register(connection.sock, select.POLLIN)
        ((answered, _),) = eventually("one is answered", lambda: readable.poll(0))
        refusal = asked.pop(answered).getresponse()
        assert refusal.status == 429
        assert refusal.headers["Retry-After"] == "1"
        assert b"limits.watches_per_token = 1" in refusal.read()
        assert agent.api.get(f"{path}&wait=1ms&token=another").body == b"old"
        agent.api.done("/v1/kv/watched?token=one", b"new")
        assert asked.popitem()[1].getresponse().read() == b"new"
    assert agent.api.get(f"{path}&token=one").body == b"new"


def test_rpc_rate_sheds_lists_first_renewals_last_and_never_the_agents_requests(
    limited: Callable[[str], Agent],
) -> None:
    api = limited("").api
    api.done("/v1/kv/a", b"1")
    session = api.put("/v1/session/create", {"TTL": "1h", "Checks": []}).json()["ID"]
    agent = limited("rpc_rate = 0.0001 rpc_max_burst = 20")  # no more comes while the test lasts
    for method, path, count in (
        ("GET", "/v1/kv/?recurse", 10),
        ("GET", "/v1/kv/a", 5),
        ("PUT", "/v1/kv/a", 3),
        ("PUT", f"/v1/session/renew/{session}", 2),
    ):
        answers = [api.request(method, path) for _ in range(count + 1)]
        assert [answer.status for answer in answers] == [200] * count + [429], path
        assert answers[-1].text.startswith("RPC rate limit exceeded")
        assert int(answers[-1].headers["Retry-After"]) > 0
    api.done("/v1/agent/service/register", {"Name": "web", "Address": "10.1.2.3"})
    eventually("the servers have the service", lambda: agent.dig("web.service.consul") == ["10.1.2.3"])
    assert limited("").api.get("/v1/kv/?recurse").status == 200

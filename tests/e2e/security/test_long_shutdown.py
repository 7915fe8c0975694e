"""A cluster that uses join tokens starts again after all its certificates have expired."""

import json
import re
import shlex
import time

import pytest

from rostra.runtime.tls.validity import validity_of
from tests.support.hosts.init import PORTS, Founded, Host
from tests.support.processes import Api, Processes, eventually
from tests.torture.facilities import WallClock
from tests.torture.fleet import missing_tools

pytestmark = [pytest.mark.slow, pytest.mark.e2e, pytest.mark.skipif(bool(missing_tools()), reason=missing_tools())]

DOWNTIME_S = 400 * 86_400


def set_join_token(host: Host, token: str) -> None:
    (host.directory / "config" / "join.json").write_text(json.dumps({"join_token": token}))


@pytest.mark.long
def test_servers_renew_and_a_client_follows_the_printed_step(processes: Processes) -> None:
    first, second, client = (Host.new(processes, name) for name in ("s1", "s2", "c1"))
    cluster = Founded(first, *re.findall(r"^    (\S+)$", first.init().out, re.MULTILINE)[:2])
    running = [first.start()]
    eventually("the first server runs", cluster.members, 20)
    server_token = cluster.new_token("-role=server")
    assert second.init("-join=-", stdin=server_token).status == 0
    assert client.init("-join=-", stdin=cluster.invitation).status == 0
    set_join_token(second, server_token)
    running += [second.start(), client.start()]
    list_peers = ("operator", "raft", "list-peers")
    eventually("both vote", lambda: first.rostra(*list_peers, token=cluster.management).out.count("true") == 2, 40)
    for process in running:
        process.stop()

    clock = WallClock(processes.directory / "clock")
    clock.shift(DOWNTIME_S)
    processes.env |= clock.env
    first.start()
    second.start()
    refused = client.start()

    assert refused.wait(20) == 1
    assert re.search(r"expired at \d{4}-", refused.log)
    eventually("a write succeeds", lambda: not first.rostra("kv", "put", "a", "1", token=cluster.management).status, 40)
    (step,) = re.findall(r"`rostra (.*?)`", refused.log)
    set_join_token(client, first.rostra(*shlex.split(step), token=cluster.management).out.strip())
    client.start()
    api = Api(client.address, PORTS.http)
    path = f"/v1/agent/connect/ca/leaf/web?token={cluster.management}"
    eventually("the client gets a leaf", lambda: api.get(path).status == 200, 40)
    assert not validity_of(api.get(path).json()["CertPEM"]).problem(time.time() + DOWNTIME_S)

"""A repeated read takes at most one round trip from a client agent to its server, for every route.

Requests that are in flight together count as one round trip.
"""

import math

import pytest

from rostra.wire.rpc import RpcClient
from tests.cluster.loop_work import reads
from tests.cluster.loop_work.site import running_site

pytestmark = pytest.mark.slow

SIZE = 70
#: The first attempt fills the cache, and other work of the agent may fall into any.
ATTEMPTS = 5
#: The limits of the reads that take more, by the start of their path.
EXCEPTIONS = {
    # The agent checks the permission, and only then calls an RPC method or reads without the caller's token.
    **dict.fromkeys(("agent/self", "agent/conditions", "agent/metrics/certificates", "internal/page/access"), 2),
    **dict.fromkeys(("connect/traffic/", "connect/connections", "connect/host-denies"), 2),
    "internal/refused-": 2,
    "internal/link-diagnosis": 3,
    # The second step needs the result of the first.
    **dict.fromkeys(("peering", "rostra/rollback/", "operator/autopilot/state"), 2),
    "acl/token/self": 2,  # its index must not be newer than the token
    "acl/token/0": 4,  # as acl/tokens, and then the reason why its secret is hidden
    "acl/tokens": 3,  # the rows, the permission to see their secrets, and the secrets
    "operator/raft/configuration": 2,  # without a leader, it fails at once
    # The permission is checked again after work in slices. The members need several only on a busy machine.
    **dict.fromkeys(("internal/ui/service-topology/", "agent/members"), 2),
    "connect/flows": 3,  # the permission, the flows, and on a busy machine the permission again
    "snapshot": math.inf,  # the permission is checked again while it is streamed
}


class RoundTrips:
    """Records the agent's requests that begin while no other is in flight."""

    def __init__(self, monkeypatch):
        self.begun = []
        for name in ("call_for", "stream", "byte_stream"):
            monkeypatch.setattr(RpcClient, name, self._recording(getattr(RpcClient, name), name == "call_for"))

    def _recording(self, send, has_outcome):
        def record(client, *arguments):
            verb, *rest = arguments[has_outcome:]
            if verb != "ping" and not client._calls:
                self.begun.append(f"{verb} {rest[0]}")
            return send(client, *arguments)

        return record


async def test_a_repeated_read_takes_one_round_trip(tmp_path, monkeypatch):
    round_trips = RoundTrips(monkeypatch)
    too_many = {}
    async with running_site(tmp_path / "site", SIZE) as site:
        monkeypatch.setattr(site.api.agent.servers, "barrier_now", lambda *_, **__: None)  # as at a client agent
        for read in reads.all_reads():
            if isinstance(read, reads.RestrictedRead):  # it creates a token each time
                continue
            limit = next((limit for start, limit in EXCEPTIONS.items() if read.path.startswith(start)), 1)
            for _ in range(ATTEMPTS):
                round_trips.begun = []
                await read.run(site)
                if len(round_trips.begun) <= limit:
                    break
            else:
                too_many[read.name] = round_trips.begun
    assert too_many == {}

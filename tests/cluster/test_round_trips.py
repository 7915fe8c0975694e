"""A repeated read takes at most one round trip from a client agent to its server, for every route.

Requests that are in flight together count as one round trip.
"""

import pytest

from rostra.runtime.process import tuning
from rostra.wire.rpc import RpcClient
from tests.cluster.loop_work import reads
from tests.cluster.loop_work.site import running_site

pytestmark = pytest.mark.slow

SIZE = 70
#: The reads that take more: their number of round trips, and why.
EXCEPTIONS = {}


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
    for name in ("freeze_startup_objects", "disable_automatic_collection"):
        monkeypatch.setattr(tuning, name, lambda: None)
    round_trips = RoundTrips(monkeypatch)
    more = {}
    async with running_site(tmp_path / "site", SIZE) as site:
        monkeypatch.setattr(site.api.agent.servers, "barrier_now", lambda *_, **__: None)  # as at a client agent
        for read in reads.all_reads():
            counts = []
            while len(counts) < 4 and min(counts, key=len, default="..")[1:]:  # other work may fall into any attempt
                round_trips.begun = []
                await read.run(site)
                counts.append(round_trips.begun)
            if len(fewest := min(counts, key=len)) > 1 and type(read) is reads.Read:
                more[read.name] = fewest
    assert {name: len(begun) for name, begun in more.items()} == {name: n for name, (n, _) in EXCEPTIONS.items()}, more

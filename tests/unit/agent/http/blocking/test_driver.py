"""What the driver derives from a handler that reads several queries."""

from rostra.agent.http.admission.permissions import at_servers
from rostra.agent.http.parameters import read_parameters
from rostra.agent.http.routing import Route, json_response
from rostra.server.state.key_value.kv import GetKey, SetKey


async def test_a_write_between_two_reads_ends_the_blocking_query(serve):
    writes = []

    async def both(request, agent):
        first = await request.reads.rows(GetKey("a"))
        while writes:
            agent.servers.apply(writes.pop())
        second = await request.reads.rows(GetKey("b"))
        return json_response([*first.rows, *second.rows])

    api = await serve([Route("GET", "/both", both, at_servers, query=read_parameters())])
    api.servers.apply(SetKey("a", b""))
    before = await api.get("/both")
    writes.append(SetKey("b", b""))
    after = await api.get(f"/both?index={before.index}&wait=10m")
    assert after.json == ["a", "b"]
    assert after.index == api.servers.store.index

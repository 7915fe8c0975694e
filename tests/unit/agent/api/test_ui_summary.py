"""The web UI's summary routes: problems and intention simulations."""

import asyncio
import json

from rostra.server.state.discovery.catalog import Register


def check(status: str, output: str = "") -> Register:
    return Register("n", "192.0.2.1", checks=({"id": "disk", "status": status, "output": output},))


async def test_problem_wakes_blocking_queries_and_clears_when_its_check_passes(api):
    api.servers.apply(check("passing"))
    for status, wanted in (("critical", [200 * "x"]), ("passing", [])):
        before = await api.get("/v1/internal/page/problems")
        waiting = asyncio.create_task(api.get(f"/v1/internal/page/problems?index={before.index}"))
        api.servers.apply(check(status, 1000 * "x"))
        assert [one["Output"] for one in (await waiting).json] == wanted


async def test_a_draft_is_explained_and_linted_among_stored_intentions_and_is_not_written(api):
    await api.put("/v1/connect/intentions/exact?source=web&destination=*", {"Action": "deny"})
    draft = json.dumps({"Kind": "service-intentions", "Name": "db", "Sources": [{"Name": "*", "Action": "allow"}]})
    path = "/v1/connect/intentions/explain?source=web&destination=db"
    told = (await api.call("POST", path, draft.encode())).json
    assert told["Allowed"] is True
    assert told["Overruled"] == ["web => * (deny), precedence 6"]
    remarks = (await api.call("POST", "/v1/connect/intentions/lint", draft.encode())).json
    assert [one["Rule"] for one in remarks] == ["widening", "shadowed"]
    assert not (await api.get(path)).json["Allowed"]
    for wrong in (b"{}", b'{"Kind": "mesh"}', draft.replace("allow", "may").encode()):
        assert (await api.call("POST", path, wrong)).status == 400

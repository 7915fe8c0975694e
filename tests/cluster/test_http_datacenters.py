"""`?dc=` through the HTTP API of an agent of dc1, which is linked to dc2. All servers run in this process."""

import asyncio
import re
from pathlib import Path
from typing import Any

import pytest

from rostra.agent.api.routes import all_routes
from rostra.agent.http.routing import Route
from rostra.server.state.federation.link import SetLink
from rostra.wire.errors import NoLeader
from rostra.wire.values.coordinate import Coordinate, round_trip_s
from tests.support.api.server import Api, Reply
from tests.support.federation.http import FAR, TOKENS, cut, linked, tables

pytestmark = pytest.mark.slow

UUID = "33333333-7b52-4c1e-9d0f-6a8b2e4f7c91"


#: Valid bodies and parameters, so that a request gets past the handler's own checks.
_INTENTION = {"SourceName": "a", "DestinationName": "b", "Action": "allow"}
_ENTRY = {"Kind": "service-intentions", "Name": "b", "Sources": [{"Name": "a", "Action": "allow"}]}
BODIES: dict[str, Any] = {
    "/v1/txn": [{"KV": {"Verb": "set", "Key": "a"}}],
    "/v1/config": {"Kind": "service-defaults", "Name": "b"},
    "/v1/config/apply": {"Write": [_ENTRY]},
    "/v1/coordinate/update": {"Node": "s1", "Coord": {"Vec": 8 * [0]}},
    "/v1/query": {"Service": {"Service": "b"}},
    "/v1/query/{query}": {"Service": {"Service": "b"}},
    "/v1/acl/policy": {"Name": "b"},
    "/v1/acl/role": {"Name": "b"},
    "/v1/acl/login": {"AuthMethod": "b", "BearerToken": "c"},
    "/v1/internal/acl/authorize": [],
    "/v1/connect/intentions": _INTENTION,
    "/v1/connect/intentions/{intention}": _INTENTION,
    "/v1/connect/intentions/exact": {"Action": "allow"},
    "/v1/connect/intentions/explain": _ENTRY,
    "/v1/connect/intentions/lint": _ENTRY,
    "/v1/config/lint": _ENTRY,
}
PARAMETERS = {
    "source": "a",
    "destination": "b",
    "by": "source",
    "kind": "",
    "resource": "key",
    "verb": "read",
    "id": "x",
}
PLACEHOLDERS = {"entry": "service-defaults/b", "state": "any", "kind": "service-defaults"}
FORWARDED = [route for route in all_routes() if route.datacenter and route.forwards]
#: Forwarded routes whose response is the same in every datacenter.
CONSTANT = re.compile(r"/v1/(acl/templated-polic|config/schema)")


async def send(api: Api, route: Route) -> Reply:
    path = re.sub(r"{(\w+)}", lambda name: PLACEHOLDERS.get(name[1], UUID), route.path)
    given = PARAMETERS | ({"name": "a"} if route.path.endswith("/match") else {})
    query = "".join(f"&{name}={value}" for name, value in given.items() if name in (route.query or ()))
    body = BODIES.get(route.path, {}) if route.method in ("PUT", "POST") else None
    return await api.call(route.method, f"{path}?dc=dc2{query}", body, FAR)


async def test_forwarded_routes_cross_the_link_with_a_token_that_only_the_other_site_knows(tmp_path: Path) -> None:
    async with linked(tmp_path, "dc1", "dc2") as (_, api):
        problem = re.compile("cannot cross|Internal error|result cache|does not support|No path")
        problems = {}
        for route in FORWARDED:
            reply = await send(api, route)
            text = reply.body.decode(errors="replace") if reply.status >= 400 else ""
            is_about_an_object = route.path.startswith("/v1/acl/")  # an unknown object is also 403
            if problem.search(text) or (reply.status == 403 and not is_about_an_object):
                problems[route.method, route.path] = text
        assert problems == {}
        assert (await api.get("/v1/acl/token/self?dc=dc2", **FAR)).json["SecretID"] == TOKENS["dc2"]
        assert (await api.get("/v1/acl/token/self", **FAR)).status == 403


async def test_no_route_responds_locally_for_an_unreachable_site(tmp_path: Path) -> None:
    async with linked(tmp_path, "dc1", "dc2") as (sites, api):
        await cut(sites, api)
        routes = [route for route in FORWARDED if not CONSTANT.match(route.path)]
        replies = dict(zip(routes, await asyncio.gather(*(send(api, route) for route in routes))))
        # This site would refuse the token with 403.
        assert {(r.method, r.path): reply.text for r, reply in replies.items() if reply.status in (200, 403)} == {}
        failed = {r: reply for r, reply in replies.items() if r.method != "GET" and "dc2" in reply.text}
        assert len(failed) > 25
        assert {reply.headers["X-Rostra-Outcome"] for reply in failed.values()} == {"not-done"}


async def test_routes_that_are_not_forwarded_say_so(tmp_path: Path) -> None:
    async with linked(tmp_path) as (_, api):
        for route in all_routes():
            if route.datacenter and not route.forwards and route.root != "only":  # those are 403 over TCP
                reply = await send(api, route)
                assert reply.status == 400, route.path
                assert reply.text.endswith("send it to an agent of dc2"), route.path
        reply = await api.put("/v1/kv/a?dc=*")
        assert reply.status == 400
        assert reply.text == "PUT /v1/kv/{key} does not support ?dc=*: name one datacenter"
        reply = await api.put("/v1/kv/a?dc=dc3")
        assert reply.status == 500
        assert reply.text == "No path to datacenter"
        assert reply.headers["X-Rostra-Outcome"] == "refused"


@pytest.mark.smoke
async def test_body_chooses_the_datacenter_of_registrations_and_sessions(tmp_path: Path) -> None:
    async with linked(tmp_path) as (sites, api):
        reply = await api.put("/v1/catalog/register?dc=dc2", {"Node": "near", "Address": "192.0.2.1"})
        assert reply.headers["X-Rostra-Warning"] == 'parameter "dc" was ignored'
        reply = await api.put(
            "/v1/catalog/register?dc=dc2", {"Node": "far", "Address": "192.0.2.2", "Datacenter": "dc2"}
        )
        assert "X-Rostra-Warning" not in reply.headers
        assert [{"near", "far"} & set(tables(sites, name).nodes.rows) for name in TOKENS] == [{"near"}, {"far"}]
        assert (await api.get("/v1/catalog/node/far?dc=dc2")).json["Node"]["Datacenter"] == "dc2"

        session = {"Node": "far", "NodeChecks": [], "Datacenter": "dc2"}
        assert (await api.put("/v1/session/create", session)).status == 200
        assert (await api.put("/v1/session/create?dc=dc1", session)).status == 500
        assert [len(tables(sites, name).sessions.rows) for name in TOKENS] == [0, 1]


async def test_repeated_remote_read_on_one_connection_is_never_outdated(tmp_path: Path) -> None:
    async with linked(tmp_path) as (_, api):
        reader, writer = await asyncio.open_connection(api.host, api.port)
        for value in (b"first", b"first", b"other"):
            await api.put("/v1/kv/a?dc=dc2", value)
            writer.write(b"GET /v1/kv/a?dc=dc2&raw HTTP/1.1\r\nHost: x\r\n\r\n")
            await reader.readuntil(b"\r\n\r\n")
            assert await reader.readexactly(5) == value
        writer.close()
        assert (await api.get("/v1/kv/a")).status == 404


async def test_blocking_query_on_several_remote_lists_sees_a_change_to_any_of_them(tmp_path: Path) -> None:
    async with linked(tmp_path) as (_, api):
        node = {"Datacenter": "dc2", "Node": "far", "Address": "192.0.2.2"}
        await api.put("/v1/catalog/register", node)
        index = (await api.get("/v1/internal/ui/services?dc=dc2")).index
        await api.put("/v1/catalog/register", node | {"Service": {"Service": "web"}})
        reply = await api.get(f"/v1/internal/ui/services?dc=dc2&index={index}&wait=2s")
        assert reply.index == (await api.get("/v1/catalog/service/web?dc=dc2")).index > index


async def test_snapshot_of_the_other_site_is_saved_and_restored(tmp_path: Path) -> None:
    async with linked(tmp_path, "dc2") as (sites, api):
        await api.call("PUT", "/v1/kv/a?dc=dc2", b"saved", FAR)
        assert (await api.get("/v1/snapshot?dc=dc2")).status == 403
        archive = (await api.get("/v1/snapshot?dc=dc2", **FAR)).body
        await api.call("PUT", "/v1/kv/a?dc=dc2", b"later", FAR)
        assert (await api.call("PUT", "/v1/snapshot?dc=dc2", archive, FAR)).status == 200
        assert (await api.get("/v1/kv/a?dc=dc2&raw", **FAR)).body == b"saved"
        assert not tables(sites, "dc1").kv.rows


@pytest.mark.parametrize("with_acls", ["dc1", "dc2"])
async def test_defaults_and_permissions_are_those_of_the_named_site(tmp_path: Path, with_acls: str) -> None:
    async with linked(tmp_path, with_acls) as (_, api):
        token = {"X-Consul-Token": TOKENS[with_acls]}
        for name in TOKENS:
            check = await api.get(f"/v1/connect/intentions/check?source=a&destination=b&dc={name}", **token)
            assert check.json == {"Allowed": name != with_acls}
            access = (await api.get(f"/v1/internal/page/access?dc={name}")).json
            assert access["ACLsEnabled"] == (name == with_acls)
            assert access["ReadsAll"]["key"] == (name != with_acls)


async def test_unknown_token_is_refused_by_a_site_without_a_mesh(tmp_path: Path) -> None:
    async with linked(tmp_path, "dc2", mesh_enabled=False) as (_, api):
        reply = await api.get("/v1/snapshot?dc=dc2", **{"X-Consul-Token": UUID})
        assert reply.status == 403
        assert reply.text == "ACL not found"


async def test_last_known_results_show_their_age(tmp_path: Path) -> None:
    async with linked(tmp_path) as (sites, api):
        paths = ["health/service/consul?stale", "health/service/consul?cached", "internal/ui/nodes?stale"]
        for path in paths * 2:
            assert (await api.get(f"/v1/{path}&dc=dc2")).headers["X-Consul-KnownLeader"] == "true", path
        await cut(sites, api)
        for path in paths:
            reply = await api.get(f"/v1/{path}&dc=dc2")
            assert reply.status == 200, (path, reply.text)
            assert reply.headers["X-Consul-KnownLeader"] == "false", (path, reply.text)
            assert 0 < int(reply.headers["X-Consul-LastContact"]) < 1000 * (int(reply.headers["Age"]) + 1), path
        assert (await api.get("/v1/health/service/consul?dc=dc2")).status == 500
        assert (await api.get("/v1/kv/never-read?stale&dc=dc2")).status == 500


async def test_failed_read_after_a_write_is_not_reported_as_not_done(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with linked(tmp_path, "dc1", "dc2") as (sites, api):
        results = (await api.agent.in_datacenter("dc2")).results

        async def unreachable(*args: object, **options: object) -> None:
            raise NoLeader("dc2 is unreachable")

        monkeypatch.setattr(type(results), "fetch_with_barrier", unreachable)
        for kind in ("policy", "role"):
            reply = await api.call("PUT", f"/v1/acl/{kind}?dc=dc2", {"Name": "written"}, FAR)
            assert reply.status == 500, kind
            assert reply.headers["X-Rostra-Outcome"] == "unknown", kind
        assert "written" in [row.name for row in tables(sites, "dc2").roles.rows.values()]


async def test_reply_of_another_site_cannot_add_a_response_header(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with linked(tmp_path) as (_, api):

        async def malformed(*args: object, **options: object) -> dict[str, object]:
            return {"outcome": ((), ()), "known_leader": True, "last_contact_ms": "0\r\nX-Added: 1"}

        monkeypatch.setattr((await api.agent.in_datacenter("dc2")).servers, "call", malformed)
        reply = await api.put("/v1/txn?dc=dc2", [{"KV": {"Verb": "get-tree", "Key": "a"}}])
        assert reply.status == 200
        assert reply.headers["X-Added"] is None


async def test_wan_pool_follows_the_link(tmp_path: Path) -> None:
    async with linked(tmp_path) as (sites, api):

        async def members() -> dict[str, int]:
            return {one["Name"]: one["Status"] for one in (await api.get("/v1/agent/members?wan=1")).json}

        assert await members() == {"s1.dc1": 1, "s1.dc2": 1}
        assert list((await api.get("/v1/operator/usage?global")).json["Usage"]) == ["dc1", "dc2"]
        await cut(sites, api)
        assert await members() == {"s1.dc1": 1, "s1.dc2": 4}
        assert (await api.get("/v1/catalog/datacenters")).json == ["dc1", "dc2"]

        await (await sites["dc1"].leading()).node.own_write(SetLink("dc2", {"rtt_us": 40_000}))
        await api.agent.datacenters.refresh()
        found = {one["Datacenter"]: one["Coordinates"] for one in (await api.get("/v1/coordinate/datacenters")).json}
        far = Coordinate(*found["dc2"][0]["Coord"].values())
        assert round_trip_s(far, Coordinate(8 * [0.0])) == pytest.approx(0.04, abs=1e-4)

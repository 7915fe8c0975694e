"""Prepared queries, coordinates and `near`: the same stories to our API and to a real Consul, see
`test_against_consul.py`."""

from collections.abc import Callable
from typing import Any

import pytest

from rostra.server.rpc.arguments import coordinate_in
from rostra.server.state.discovery.coordinate import UpdateCoordinates
from tests.support.consul.comparison import CREATE, REGISTER, Both, both, shown
from tests.support.processes import eventually
from tests.support.real_consul import needs_consul

pytestmark = needs_consul
__all__ = ["both"]  # a fixture

QUERY = "/v1/query"
TEMPLATE = {"Type": "name_prefix_match"}


def query(name: str = "q", /, **fields: Any) -> dict[str, Any]:
    """A definition; fields of its Service are in lower case here."""
    service = {key.title().replace("_", ""): fields.pop(key) for key in list(fields) if key.islower()}
    return {"Name": name, "Service": {"Service": "web", **service}, **fields}


def definitions(ask: Both) -> None:
    for body in (
        query(),
        query("all", Token="t", DNS={"TTL": "1m"}, Template={"Regexp": "("}, Session=""),
        query("lists", tags=[], node_meta={}, failover={"Datacenters": []}),
        query("filled", tags=["a", "!b", ""], node_meta={"a": "b"}, service_meta={"c d": "e"}, connect=True, near="x"),
        query("failover", failover={"NearestN": 3, "Datacenters": ["dc2"]}, only_passing=True),
        query("nulls", tags=None, failover=None, Template=None, DNS=None),
        query("", Template=TEMPLATE),
        query("a b/c", Template={**TEMPLATE, "Regexp": "^a(.*)$", "RemoveEmptyTags": True}),
    ):
        ask("POST", QUERY, body, keep="Q")
        ask("GET", f"{QUERY}/$Q")
        ask("GET", f"{QUERY}/$Q/explain")
        ask("PUT", f"{QUERY}/$Q", {**body, "Service": {"Service": "other"}})
        ask("GET", f"{QUERY}/$Q")
        ask("DELETE", f"{QUERY}/$Q")
        ask("DELETE", f"{QUERY}/$Q")
        ask("GET", f"{QUERY}/$Q")
    ask("GET", QUERY)


def refused_definitions(ask: Both) -> None:
    ask("POST", QUERY, query("taken"), keep="T")
    ask("POST", QUERY, query("", Template=TEMPLATE))
    for body in (
        {},
        {"Name": "q"},
        query(""),
        query("", Token="t"),
        query("Taken"),
        query("TAKEN", Template=TEMPLATE),
        query("", Template=TEMPLATE),
        query(ID="adf4238a-882b-9ddc-4a9d-5b6758e4159e"),
        query(Session="x"),
        query(Session="adf4238a-882b-9ddc-4a9d-5b6758e4159e"),
        query(Foo=1),
        query(foo=1),
        query(failover={"Elsewhere": [{"Peer": "p"}]}),
        query(failover={"NearestN": -3}),
        query(DNS={"TTL": "10"}),
        query(DNS={"TTL": "-10s"}),
        query(DNS={"TTL": "x"}),
        query(DNS={"TTL": 10}),
        query(tags="a"),
        query(only_passing="true"),
        query(node_meta={"a b": "1"}),
        query(node_meta={"": "1"}),
        query(node_meta={str(n): "" for n in range(65)}),
        query(Template={"Type": "x"}),
        query(service="${name.ful}", Template=TEMPLATE),
        query(tags=["a", "${x}"], Template=TEMPLATE),
        query(node_meta={"a": "b ${x}"}, Template=TEMPLATE),
    ):
        ask("POST", QUERY, body)
        ask("PUT", f"{QUERY}/$T", {**body, "Name": "taken"} if body.get("Name") == "q" else body)
    ask.compares_texts = False  # ours say what can stand there, and RE2 and Go differ in words
    ask("POST", QUERY, query(node_meta={"a": "x" * 513}))
    for text in ("${", "${}", "${a b}", "x${name.full", "${match('1')}", "${match()}", "${upper(name.full)}"):
        ask("POST", QUERY, query(service=text, Template=TEMPLATE))
    for pattern in ("(", "a(?=b)", "a{2000}", "\\", "[a", "*"):
        ask("POST", QUERY, query(Template={**TEMPLATE, "Regexp": pattern}))
    others: tuple[tuple[str, str, Any], ...] = (
        ("POST", "", ""),
        ("POST", "", "[]"),
        ("POST", "", "{"),
        ("POST", "?dc=dc2", query()),
        ("GET", "?dc=dc2", None),
        ("GET", "/x", None),
        ("GET", "/", None),
        ("GET", "/x/explain", None),
        ("PUT", "/x", query()),
        ("PUT", "/adf4238a-882b-9ddc-4a9d-5b6758e4159e", query()),
        ("DELETE", "/x", None),
        ("DELETE", "", None),
        ("PUT", "/$T/execute", None),
    )
    for method, path, body in others:
        ask(method, QUERY + path, body)


def templates(ask: Both) -> None:
    pattern = {**TEMPLATE, "Regexp": "^geo-(.*?)-([^\\-]+?)$"}
    tags = ["${match(2)}", "${match(7)}", "${agent.segment}", "${match(-1)}", "${match ( 0 )}"]
    ask("POST", QUERY, query("geo-", service="${match(1)}", tags=tags, Template={**pattern, "RemoveEmptyTags": True}))
    ask("POST", QUERY, query("geo-x-", service="${name.suffix}", tags=tags, Template=pattern, DNS={"TTL": "7s"}))
    texts = ["$$", "$$$", "$$$$", "a$", "a$b", "$$a", "$ {a}", "$${a}", "$$${name.full}", "%{a}", "${ name.prefix }|"]
    ask("POST", QUERY, query("dot.", service="${name.suffix}", tags=texts, near="${name.full}", Template=TEMPLATE))
    ask("POST", QUERY, query("dot.exact"), keep="E")
    ask("POST", QUERY, query("", service="other", Template=TEMPLATE), keep="T")
    for name in ("geo-web-a", "GEO-WEB-a", "Geo-x-b", "geo-x-web-a", "geo-", "geo", "dot.a.b", "Dot.a", "dot.exact"):
        ask("GET", f"{QUERY}/{name}/explain")
        ask("GET", f"{QUERY}/{name}/execute")
    for name in ("$E", "$T"):
        ask("GET", f"{QUERY}/{name}/explain")
        ask("GET", f"{QUERY}/{name}/execute")


def chosen_instances(ask: Both) -> None:
    for name, status, tags, meta in (
        ("n1", "passing", ["a", "B"], {"m": "1"}),
        ("n2", "warning", ["a"], {"m": "2"}),
        ("n3", "critical", ["b"], {"m": "3"}),
    ):
        web = {"Service": "web", "Port": 80, "Tags": tags, "Meta": meta}
        check = {"CheckID": "c", "Name": "c", "Status": status, "ServiceID": "web"}
        proxy = {"Service": "p", "Kind": "connect-proxy", "Port": 9, "Proxy": {"DestinationServiceName": "web"}}
        ask("PUT", REGISTER, {"Node": name, "Address": name, "NodeMeta": {"r": name}, "Service": web, "Check": check})
        ask("PUT", REGISTER, {"Node": name, "SkipNodeUpdate": True, "Service": proxy})
    definitions: tuple[dict[str, Any], ...] = (
        {"only_passing": True},
        {"tags": ["A"]},
        {"tags": ["!a"]},
        {"tags": ["a", "!b"]},
        {"tags": [""]},
        {"tags": ["!"]},
        {"node_meta": {"r": "n1"}},
        {"node_meta": {"r": "n1", "x": ""}},
        {"service_meta": {"m": "1"}},
        {"service": "WEB", "tags": ["b"]},
        {"service": "nope", "failover": {"NearestN": 2, "Datacenters": ["dc2"]}},
        {"connect": True, "node_meta": {"r": "n1"}},
    )
    for number, fields in enumerate(definitions):
        ask("POST", QUERY, {**query(f"q{number}"), "Service": query(**fields)["Service"]})
        for parameters in ("", "?limit=0", "?connect=true"):
            _run(ask, f"{QUERY}/q{number}/execute{parameters}")
    ask("POST", QUERY, {**query("ignoring"), "Service": {"Service": "web", "IgnoreCheckIDs": ["c"], "Tags": ["!a"]}})
    _run(ask, f"{QUERY}/ignoring/execute")
    for parameters in (
        "limit=x",
        "limit=1.5",
        "limit=99999999999999999999",
        "connect=x",
        "stale",
        "consistent",
        "stale&consistent",
        "index=x",
        "wait=x",
        "dc=dc2",
        "ns=x",
    ):
        ask("GET", f"{QUERY}/q0/explain?{parameters}")
        _run(ask, f"{QUERY}/q0/execute?{parameters}")


def _run(ask: Both, path: str) -> None:
    """Instances come in any order."""
    ours, theirs = (ask.side(side)("GET", path) for side in ("ours", "theirs"))
    for _, answer in (ours, theirs):
        if isinstance(answer, dict):
            answer["Nodes"].sort(key=lambda row: row["Node"]["Node"])
    assert ours[0] == theirs[0], path
    assert shown(ours[1]) == shown(theirs[1]), path


def queries_of_sessions(ask: Both) -> None:
    ask("PUT", REGISTER, {"Node": "n9", "Address": "a"})
    ask("PUT", CREATE, {"Node": "n9", "NodeChecks": []}, keep="S")
    ask("POST", QUERY, '{"Session": "$S", "Service": {"Service": "web"}}', keep="Q")
    ask("POST", QUERY, '{"Name": "named", "Session": "$S", "Service": {"Service": "web"}}')
    ask("GET", f"{QUERY}/$Q/execute")
    ask("GET", QUERY)
    ask("PUT", "/v1/session/destroy/$S")
    ask("GET", QUERY)
    ask("GET", f"{QUERY}/named/execute")


def coordinate(node: str, at: Any, **fields: Any) -> dict[str, Any]:
    return {"Node": node, "Coord": {"Vec": [at, *7 * [0.0]], "Error": 1.5, "Height": 1e-5, **fields}}


def coordinates(ask: Both) -> None:
    for name, at in (("n1", 0.5), ("n2", 0.3), ("n3", 0.0), ("n4", 0.0)):
        web = {"Service": "web", "Port": 80}
        check = {"CheckID": "c", "Name": "c", "Status": "passing", "ServiceID": "web"}
        ask("PUT", REGISTER, {"Node": name, "Address": name, "Service": web, "Check": check})
        if name != "n4":
            ask("PUT", "/v1/coordinate/update", coordinate(name, at))
    for body in (
        coordinate("nope", 1),
        coordinate("n4", 1, Foo=1),
        coordinate("n4", 1, Vec=[1]),
        coordinate("n4", "x"),
        {**coordinate("n4", 1), "Foo": 1},
        {**coordinate("n4", 1), "Datacenter": "dc2"},
        "",
    ):
        ask("PUT", "/v1/coordinate/update", body)
    _await_coordinate(ask, "n3")
    ask("POST", QUERY, query("q", near="n2"))
    for near in ("n1", "n2", "N3", "n4", "nope", ""):
        for path in ("catalog/service/web", "health/service/web", "health/checks/web", "health/state/passing"):
            ask("GET", f"/v1/{path}?near={near}")
        if near not in ("nope", "n4"):
            ask("GET", f"{QUERY}/q/execute?near={near}")
            ask("GET", f"{QUERY}/q/execute?limit=2&near={near}")
    for path in ("node/n1", "node/nope", "node/", "nodes?segment=x", "nodes?dc=dc2"):
        ask("GET", f"/v1/coordinate/{path}")
    ask("PUT", "/v1/catalog/deregister", {"Node": "n1"})
    ask("GET", "/v1/coordinate/node/n1")
    ask("GET", "/v1/coordinate/nodes")


def _await_coordinate(ask: Both, node: str) -> None:
    """Both write them some seconds later, many at once."""
    theirs = ask.side("theirs")
    eventually("the coordinate", lambda: theirs("GET", f"/v1/coordinate/node/{node}")[0] == 200, within_s=12)


@pytest.mark.parametrize(
    "story",
    [definitions, refused_definitions, templates, chosen_instances, queries_of_sessions, coordinates],
    ids=lambda story: story.__name__,
)
async def test_responses_match_consul(both: Any, api: Any, story: Callable[[Both], None]) -> None:
    def update(args: dict[str, Any]) -> Any:
        return api.servers.apply(UpdateCoordinates((coordinate_in(args),)))

    api.servers.replies["coordinate.update"] = update

    def play(ask: Both) -> None:
        theirs = ask.side("theirs")
        for row in theirs("GET", QUERY)[1]:
            theirs("DELETE", f"{QUERY}/{row['ID']}")
        story(ask)

    await both(play)

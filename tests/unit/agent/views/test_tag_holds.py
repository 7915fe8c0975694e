"""A lookup by tag gets a held instance only if the health guard's limit is exceeded among the instances with it."""

import random
from urllib.parse import quote

import pytest

from rostra.agent.proxies.snapshots.subsets import Subset
from rostra.agent.views.tag_holds import query_selection, seen_by
from rostra.server.state.discovery.catalog import Register
from rostra.server.state.discovery.health import ServiceInstances
from rostra.server.state.discovery.health_guard_decision import GuardRow
from rostra.server.state.membership.cluster import RaiseLevel
from rostra.wire.feature_level import LEVEL
from tests.support.api.server import Api
from tests.support.state.health_guard import GUARD_ON
from tests.support.state.log import FOUNDING, Log

PRIMARY = ("Master", "primary", "prod")
REPLICA = ("replica", "prod")


def registration(node: int, tags: tuple[str, ...], status: str, service_id: str = "pg") -> Register:
    check = {"id": service_id, "status": status, "service_id": service_id}
    service = {"id": service_id, "name": "pg", "port": 5432, "tags": tags}
    return Register(f"n{node}", f"10.0.0.{node}", service=service, checks=(check,))


def patroni(node: int, role: tuple[str, ...], status: str) -> Register:
    """Patroni registers one instance on each node, and changes its tags."""
    return registration(node, role, status)


def autobase(node: int, role: tuple[str, ...], status: str) -> Register:
    """Autobase registers one instance for each role on each node, of which only one passes."""
    return registration(node, role, status, role[0])


async def found_by_tag(api: Api, tag: str, other: str) -> dict[str, list[str]]:
    """Return the addresses that each kind of lookup gives for the instances with `tag`, which all lack `other`."""
    found = {}
    has_tag = f'"{tag}" in Service.Tags'
    lacks_other = f'"{other}" not in Service.Tags'
    for query in (f"tag={tag}", f"tag={tag}&dc=*", f"filter={quote(has_tag)}", f"filter={quote(lacks_other)}"):
        for passing in ("&passing", ""):
            rows = (await api.get(f"/v1/health/service/pg?{query}{passing}")).json
            rows = [row for row in rows if passing or all(check["Status"] == "passing" for check in row["Checks"])]
            found[query + passing] = [row["Node"]["Address"] for row in rows]
    candidates = (await api.get(f"/v1/health/service/pg?tag={tag}&passing&explain")).json["Candidates"]
    found["explain"] = [f"10.0.0.{one['Node'][1:]}" for one in candidates if one["In"]]
    checks = (await api.get(f"/v1/health/checks/pg?filter={quote(has_tag.replace('.', ''))}")).json
    found["checks"] = [f"10.0.0.{one['Node'][1:]}" for one in checks if one["Status"] == "passing"]
    names = [f"{tag}.pg.service.consul", f"_pg._{tag}.service.consul"]
    for tags in ([tag], [f"!{other}"], [tag, "prod"]):
        created = "-".join(tags).replace("!", "not-")
        await api.call("POST", "/v1/query", {"Name": created, "Service": {"Service": "pg", "Tags": tags}})
        rows = (await api.get(f"/v1/query/{created}/execute")).json["Nodes"]
        found[f"query {tags}"] = [row["Node"]["Address"] for row in rows]
        names.append(f"{created}.query.consul")
    for name in names:
        found[name] = [record["Data"] for record in (await api.get(f"/v1/agent/dns/{name}")).json["Answer"]]
    rows = (await api.agent.results.fetch(ServiceInstances("pg"))).rows.values()
    for expression in (has_tag, lacks_other):
        chosen = filter(None, map(Subset.of({"Filter": expression}), rows))
        found[f"subset {expression}"] = [one.address for one in chosen]
    return {lookup: sorted(addresses) for lookup, addresses in found.items()}


@pytest.mark.parametrize("layout", [patroni, autobase])
async def test_former_primary_is_never_returned_beside_the_new_one(api: Api, layout) -> None:
    api.servers.apply(GUARD_ON)
    for node in range(1, 6):
        api.servers.apply(layout(node, REPLICA if node == 1 else PRIMARY, "critical"))
        api.servers.apply(layout(node, PRIMARY if node == 1 else REPLICA, "passing"))
    for node in (2, 3, 4):
        api.servers.apply(layout(node, REPLICA, "critical"))

    api.servers.apply(layout(1, PRIMARY, "critical"))
    api.servers.apply(layout(5, PRIMARY, "passing"))

    found = await found_by_tag(api, "primary", "replica")
    assert found == dict.fromkeys(found, ["10.0.0.5"])  # noqa: RUF024
    without_tag = (await api.get("/v1/health/service/pg?passing")).json
    assert [row["Node"]["Node"] for row in without_tag if row.get("Guarded")] == ["n1"]
    explained = (await api.get("/v1/agent/dns/master.pg.service.consul")).json["Candidates"]
    assert any("is critical" in why["Text"] for one in explained if one["Node"] == "n1" for why in one["Why"])


async def test_instances_that_fail_together_are_held_for_their_tag(api: Api) -> None:
    api.servers.apply(GUARD_ON)
    api.servers.apply(patroni(1, PRIMARY, "passing"))
    for status in ("passing", "critical"):
        for node in range(2, 6):
            api.servers.apply(patroni(node, REPLICA, status))

    found = await found_by_tag(api, "replica", "primary")
    assert found == dict.fromkeys(found, ["10.0.0.5"])  # noqa: RUF024
    assert "GuardedTags" not in (await api.get("/v1/health/service/pg")).text

    api.servers.apply(patroni(5, PRIMARY, "critical"))
    found = await found_by_tag(api, "primary", "replica")
    assert found == dict.fromkeys(found, ["10.0.0.1"])  # noqa: RUF024


def with_role(node: int, role: str, status: str) -> Register:
    check = {"id": "pg", "status": status, "service_id": "pg"}
    service = {"id": "pg", "name": "pg", "port": 5432, "tags": ("prod",), "meta": {"role": role}}
    return Register(f"n{node}", f"10.0.0.{node}", node_meta={"role": role}, service=service, checks=(check,))


def fail_over_by_metadata(api: Api, has_guard: bool) -> None:
    """Four of five instances fail, the primary last. The fifth becomes the primary."""
    if has_guard:
        api.servers.apply(GUARD_ON)
    for node in range(1, 6):
        api.servers.apply(with_role(node, "primary" if node == 4 else "replica", "passing"))
    for node in range(1, 5):
        api.servers.apply(with_role(node, "primary" if node == 4 else "replica", "critical"))
    api.servers.apply(with_role(5, "primary", "passing"))


@pytest.mark.parametrize("has_guard", [False, True])
async def test_filter_on_metadata_returns_only_the_new_primary(api: Api, has_guard: bool) -> None:
    fail_over_by_metadata(api, has_guard)
    expressions = (
        "Service.Meta.role == primary",
        '"/Service/Meta/role" == primary',
        'Service["Meta"].role == primary',
        "Node.Meta.role != replica",
        "prod in Service.Tags and Service.Meta.role == primary",
    )
    queries = [f"filter={quote(one)}" for one in expressions]

    for query in (*queries, "node-meta=role:primary", f"tag=prod&{queries[0]}", f"dc=*&{queries[0]}"):
        found = (await api.get(f"/v1/health/service/pg?passing&{query}")).json
        assert [row["Node"]["Node"] for row in found] == ["n5"], query
    checks = (await api.get("/v1/health/checks/pg?node-meta=role:primary")).json
    assert [one["Status"] for one in checks] == ["critical", "passing"]
    rows = (await api.agent.results.fetch(ServiceInstances("pg"))).rows.values()
    for expression in expressions:
        assert [one.address for one in filter(None, map(Subset.of({"Filter": expression}), rows))] == ["10.0.0.5"]
    assert len((await api.get("/v1/health/service/pg?passing")).json) == (2 if has_guard else 1)


@pytest.mark.parametrize("field", ["ServiceMeta", "NodeMeta"])
@pytest.mark.parametrize("has_guard", [False, True])
async def test_prepared_query_on_metadata_returns_only_the_new_primary(api: Api, has_guard: bool, field: str) -> None:
    fail_over_by_metadata(api, has_guard)
    await api.call("POST", "/v1/query", {"Name": "q", "Service": {"Service": "pg", field: {"role": "primary"}}})

    assert [row["Node"]["Node"] for row in (await api.get("/v1/query/q/execute")).json["Nodes"]] == ["n5"]
    assert [one["Data"] for one in (await api.get("/v1/agent/dns/q.query.consul")).json["Answer"]] == ["10.0.0.5"]


@pytest.mark.seeds(*range(20))
def test_hold_applies_to_a_selection_only_if_its_instances_exceed_the_limit(seed: int) -> None:
    chance = random.Random(seed)
    log = Log()
    log.do(FOUNDING)
    log.do(RaiseLevel(LEVEL))
    log.do(GUARD_ON)
    shares = {tag: chance.choice((0.2, 0.6, 1.0)) for tag in "abc"}
    tags_of = {
        node: tuple(tag for tag in "abc" if chance.random() < shares[tag]) for node in range(chance.randint(4, 16))
    }
    for node, tags in tags_of.items():
        log.do(registration(node, tags, "passing"))
    failed = set()
    for node in chance.sample(sorted(tags_of), len(tags_of)):
        log.do(registration(node, tags_of[node], "critical"))
        failed.add(node)
        row = log.ask(ServiceInstances("pg"))[f"n{node}", "pg"]
        for wanted, unwanted in (("a", ""), ("b", ""), ("c", ""), ("ab", ""), ("a", "b"), ("", "c")):
            selected = {one for one, tags in tags_of.items() if set(tags) & set(wanted + unwanted) == set(wanted)}
            if node in selected:
                selection = query_selection([*wanted, *(f"!{tag}" for tag in unwanted)])
                is_shown = seen_by(selection, row)[2][0].status == "passing"
                exceeds = len(selected & failed) > GuardRow(percent=50).allows(len(selected))
                is_due = exceeds and row[2][0].status == "passing"
                assert is_shown == is_due if len(wanted) == 1 and not unwanted else is_shown <= is_due

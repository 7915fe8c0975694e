"""The leader's list of what refuses traffic."""

from types import SimpleNamespace

import pytest

from rostra.acl.authorizer import EVERYTHING
from rostra.agent.proxies.xds import invalid_matches
from rostra.mesh.proxy_limits import OF_CAPACITY
from rostra.server.methods.node_reports import KEPT_S, ROWS_MAX, checked_problems
from rostra.server.methods.refused_traffic import ProxyReports, describes_refusal
from rostra.server.state.discovery.catalog import REPORTED
from rostra.server.state.membership.cluster import BindNode, SetMemberStatus
from rostra.wire.conventions.refused_traffic import LISTED_MAX, OF_NODE_MAX, TEXT_CHARS_MAX
from rostra.wire.errors import BadRequest
from tests.support.authorizers import Only
from tests.support.state.log import FOUNDING, Log

CLOSED = ("web-proxy", "web", "refuses-all", "closed because its token is refused")
WARNED = ("api-proxy", "api", "warning", "Envoy rejected the route")


@pytest.fixture
def log():
    log = Log()
    log.do(FOUNDING)
    log.do(BindNode("c1", "k1", "client", "10.0.0.9"))
    return log


def listed(reports, log, can=EVERYTHING, now=0.0):
    return [row[:4] for row in reports.listed(can, now, log.store.tables)["rows"]]


def publish(log, check_id, status, output):
    log.register("c1", "edge", {"id": check_id, "status": status, "output": output, "service_id": "edge"})


def test_report_lasts_until_it_is_replaced_or_expires(log):
    reports = ProxyReports()
    reports.take("c1", (WARNED, CLOSED), 0.0)
    assert listed(reports, log) == [("c1", *CLOSED[:3]), ("c1", *WARNED[:3])]
    assert listed(reports, log, now=KEPT_S) == []
    reports.take("c1", (), 0.0)
    assert listed(reports, log) == []


def test_row_needs_permission_for_its_node_and_its_service(log):
    reports = ProxyReports()
    reports.take("web-host", (WARNED, CLOSED), 0.0)
    reports.take("c1", (CLOSED,), 0.0)
    found = reports.listed(Only("web"), 0.0, log.store.tables)
    assert found == {"rows": [("web-host", *CLOSED)], "refusals": 1, "warnings": 0}


def test_many_instances_of_one_service_and_many_warnings_hide_no_refusal(log):
    reports = ProxyReports()
    reports.take("last", (("z-proxy", "z", *CLOSED[2:]),), 0.0)
    for n in range(ROWS_MAX + 1):
        reports.take(f"c{n}", (WARNED, CLOSED) if n < 1000 else (WARNED,), 0.0)
    found = reports.listed(EVERYTHING, 0.0, log.store.tables)
    assert [row[2] for row in found["rows"][:3]] == ["web", "z", "web"]
    assert (len(found["rows"]), found["refusals"], found["warnings"]) == (LISTED_MAX, 1001, ROWS_MAX)


@pytest.mark.parametrize(
    ("check_id", "status", "output", "effect"),
    [
        ("_refusing:edge", "critical", "Envoy rejected the listener", "refuses-all"),
        ("_closed:edge", "critical", "The proxy is closed.", "refuses-all"),
        ("_leaf:edge", "critical", "the leaf has expired", "refuses-all"),
        ("_envoy:edge", "passing", "Envoy rejected the route\nthe affected traffic is refused", "refuses-some"),
        ("_envoy:edge", "passing", "Envoy rejected the route", "warning"),
        ("service:edge", "critical", "timeout" + REPORTED, "withdrawn"),
    ],
)
def test_checks_of_a_node_without_a_report_are_listed_while_it_is_alive(log, check_id, status, output, effect):
    publish(log, check_id, status, output)
    assert listed(ProxyReports(), log) == [("c1", "edge", "edge", effect)]
    log.do(SetMemberStatus("c1", "failed"))
    assert listed(ProxyReports(), log) == []


def test_failed_check_and_maintenance_mode_are_not_listed(log):
    publish(log, "service:edge", "critical", "timeout")
    publish(log, "_service_maintenance:edge", "critical", "planned")
    assert listed(ProxyReports(), log) == []


def test_withdrawal_replaces_a_warning_about_the_same_instance(log):
    reports = ProxyReports()
    reports.take("c1", (("edge", "edge", *WARNED[2:]),), 0.0)
    publish(log, "service:edge", "critical", REPORTED)
    assert listed(reports, log) == [("c1", "edge", "edge", "withdrawn")]


def test_failed_server_is_listed_until_it_has_left(log):
    log.do(BindNode("s2", "k2", "server", "10.0.0.2"))
    log.do(SetMemberStatus("s2", "failed"))
    assert listed(ProxyReports(), log) == [("s2", "", "", "server-down")]
    log.do(SetMemberStatus("s2", "left"))
    assert listed(ProxyReports(), log) == []


@pytest.mark.parametrize(
    ("problem", "is_refusal"),
    [
        ("the upstream db is closed: its chain has a cycle", True),
        ("web is denied: the permissions have over 256 pairs of allow and deny", True),
        ("the outbound script of builtin/lua does not load, so every request gets 500", True),
        ("the agent cannot fetch the keys. Its JWTs are refused", True),
        ("The last keys stay in use, and JWTs that are signed with other keys are refused", False),
        ("its requests are relayed as TCP, and any listener with a required extension is closed", False),
        ("too many sources are denied to refuse them in the handshake", False),
    ],
)
def test_wording_tells_a_refusal_from_a_warning(problem, is_refusal):
    assert describes_refusal(problem) == is_refusal


@pytest.mark.parametrize("action", ["allow", "deny"])
def test_stored_rule_that_fails_closed_counts_as_a_refusal(action):
    compiled = SimpleNamespace(problems=[])
    match = {"PathRegex": r"/\x{4e00}"}
    permissions = ({"Action": action, "HTTP": match},)
    intention = SimpleNamespace(peer="", source="web", destination="api", permissions=permissions, _replace=dict)
    invalid_matches.of_intention(compiled, intention)
    invalid_matches.report(compiled, match, "service-router/api", invalid_matches.REFUSES)
    assert [one.effect for one in compiled.problems] == ["refuses-some", "refuses-some"]
    assert [describes_refusal(one.text) for one in compiled.problems] == [True, True]


def test_every_limit_of_capacity_counts_as_a_refusal():
    assert all(describes_refusal(limit.effect) for limit in OF_CAPACITY)


@pytest.mark.parametrize(
    "rows",
    [None, (CLOSED[:3],), ((*CLOSED[:3], 1),), (CLOSED,) * (OF_NODE_MAX + 1), (("x" * (TEXT_CHARS_MAX + 1),) * 4,)],
)
def test_malformed_report_is_refused(rows):
    with pytest.raises(BadRequest):
        checked_problems(rows)

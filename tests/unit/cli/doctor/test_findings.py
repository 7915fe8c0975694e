"""The evaluation of facts by `rostra doctor`. tests/e2e/observability/test_doctor.py causes the real problems."""

import stat
from dataclasses import replace
from typing import Any

import pytest

from rostra.cli.doctor.checklist import ITEMS
from rostra.cli.doctor.facts import (
    AgentStatus,
    Certificate,
    Disk,
    Facts,
    File,
    Listener,
    OfflinePart,
    OfflineStatus,
    Process,
    Redirect,
    ServerStatus,
)
from rostra.cli.doctor.findings import FAULT, HEALTHY, TESTS, UNKNOWN, examine
from tests.support.agent.doctor_facts import CONFIG, DAY_S, FILE, NOW, OF_LINKS, S1, S2, S3, WELL, api

DIRECTORY = stat.S_IFDIR
#: The tests that test_checklist.py covers.
OF_CHECKLIST = [item.name for item in ITEMS]


def faults(facts: Facts) -> dict[str, str]:
    return {one.name: one.found for one in examine(facts) if one.status == FAULT}


def disk(**changes: Any) -> Disk:
    assert WELL.disk is not None
    return WELL.disk._replace(**changes)


def node_certificate(begin: float, end: float) -> tuple[Certificate, ...]:
    return (Certificate("issued.pem", NOW + begin * DAY_S, NOW + end * DAY_S),)


def test_healthy_host_has_no_problem_and_absent_features_are_not_reported() -> None:
    findings = examine(WELL)
    assert faults(WELL) == {}
    assert [one.name for one in findings] == [test.name for test in TESTS]
    assert {one.name for one in findings if one.status == UNKNOWN} == {
        "https-certificate",
        "join-token",
        "migration",
        "offline-start",
        *OF_LINKS,
    }
    assert not any(one.not_run.is_skipped for one in findings if one.not_run)


def with_mesh(*, is_stored: bool, remaining_s: int | None, is_offline: bool = False) -> AgentStatus:
    dns = OfflinePart(True, 604_799, "offline_start.max_age")
    return api(offline=OfflineStatus(is_offline, dns, OfflinePart(is_stored, remaining_s, "a leaf")))


def offline_notes(status: AgentStatus) -> list[str]:
    return [one.found for one in examine(replace(WELL, api=status)) if one.name == "offline-start"]


def test_remaining_time_without_servers_is_shown_in_hours() -> None:
    assert offline_notes(with_mesh(is_stored=True, remaining_s=61 * 3600)) == [
        "DNS can go on without servers for 168 hours (limit: offline_start.max_age)",
        "the mesh can go on without servers for 61 hours (limit: a leaf)",
    ]


def test_storing_the_mesh_is_only_suggested_and_only_on_a_host_with_proxies() -> None:
    upgraded = with_mesh(is_stored=False, remaining_s=8 * 3600)
    assert faults(replace(WELL, api=upgraded)) == {}
    assert "offline_start { mesh = true }" in offline_notes(upgraded)[-1]
    assert "mesh" not in str(offline_notes(with_mesh(is_stored=False, remaining_s=None)))


def test_servers_that_distrust_this_node_are_not_reported_as_an_outage() -> None:
    expired = with_mesh(is_stored=True, remaining_s=0, is_offline=True)
    servers = tuple(server._replace(distrust="another cluster") for server in (S1, S2))
    assert list(faults(replace(WELL, api=expired, servers=servers))) == ["trust"]


SICK = api(sick_servers=(("the leader s1 finds server s2 (10.0.0.2:8300) unhealthy: it lags", "check its disk"),))


def test_sick_server_is_a_note_on_a_client() -> None:
    facts = replace(WELL, api=SICK, config=replace(CONFIG, server=False))
    (finding,) = (one for one in examine(facts) if one.name == "server-health")
    assert finding.status == HEALTHY
    assert "server s2" in finding.found


def test_unreachable_server_is_reported_once() -> None:
    facts = replace(WELL, api=SICK, servers=(S1, S2._replace(unreachable="refused")))
    assert list(faults(facts)) == ["server-ports"]


def test_frozen_server_is_named_with_a_remedy_for_a_running_process() -> None:
    frozen = ServerStatus(S2.address, unreachable="timed out")
    findings = {one.name: one for one in examine(replace(WELL, api=SICK, servers=(S1, frozen)))}
    assert "server s2" in findings["server-health"].not_run.reason
    assert "hangs" in findings["server-ports"].fix


@pytest.mark.parametrize(
    ("other", "is_server", "expected"),
    [
        (S2, True, {"add-peer", "recover plan", "missing"}),
        (S2._replace(has_leader=True, counts_us_as_server=True), True, {"8300"}),
        (S2._replace(has_leader=True), False, {"8300"}),
        (S2._replace(has_leader=True), True, {"add-peer"}),  # it was never admitted
    ],
)
def test_no_recovery_is_suggested_while_a_quorum_exists(other: ServerStatus, is_server: bool, expected: set) -> None:
    facts = replace(WELL, api=api(leader=""), servers=(S1, other), config=replace(CONFIG, server=is_server))
    (finding,) = (one for one in examine(facts) if one.name == "leader")
    assert {word for word in ("add-peer", "recover plan", "missing", "8300") if word in finding.fix} == expected


HIDDEN = File("/etc/rostra.d/b.hcl", 0, 0, FILE | 0o640)
CASES: list[tuple[str, str, dict[str, Any]]] = [
    ("server-health", "finds server s2", {"api": SICK}),
    ("firewall", "can reach the cluster's ports", {"has_firewall_rules": False}),
    ("redirect", "bypass the proxy", {"redirects": (Redirect("rostra_redirect_15001", False, True),)}),
    ("settings", "nothing is denied", {"config": replace(CONFIG, exposures=("nothing is denied",))}),
    ("config-access", "user rostra cannot read /etc/rostra.d/b.hcl", {"config_files": (HIDDEN,)}),
    ("offline-start", "the mesh cannot go on", {"api": with_mesh(is_stored=True, remaining_s=0, is_offline=True)}),
    ("config-access", "/d", {"config_files": (File("/d", 0, 997, DIRECTORY | 0o640),)}),
    ("secret-files", "/a contains a secret", {"config_files": (File("/a", 0, 997, FILE | 0o644, is_secret=True),)}),
    ("secret-files", "/k contains a secret", {"data_files": (File("/k", 998, 0, FILE | 0o640, is_key=True),)}),
    ("data-owner", "/x: not owned by the agent's user rostra", {"data_files": (File("/x", 0, 0, FILE | 0o600),)}),
    ("data-format", "format 2", {"format_problem": "it has format 2; install the newer version"}),
    ("data-files", "node.key: damaged", {"files_problem": "node.key: damaged; restore it"}),
    ("data-writable", "read-only", {"disk": disk(is_read_only=True)}),
    ("disk-space", "has 5 MB free (minimum 200 MB)", {"disk": disk(free_bytes=5 << 20)}),
    ("disk-files", "7 free inodes", {"disk": disk(free_files=7)}),
    ("disk-sync", "did not finish", {"disk": disk(sync_s=float("inf"))}),
    ("disk-sync", "took 80 ms (limit 50 ms)", {"disk": disk(sync_s=0.08)}),
    ("address", "192.0.2.1 is not an address", {"foreign_addresses": ("192.0.2.1",)}),
    ("port-taken", "in use by nginx (process 9)", {"listeners": (Listener("tcp", "::", 8500, 9, "nginx"),)}),
    ("port-closed", "127.0.0.1:8500 (HTTP)", {"listeners": WELL.listeners and WELL.listeners[1:]}),
    ("agent", "no agent is running", {"agent": None, "server_process": None, "listeners": ()}),
    (
"server", "server process is not running", {"server_process": None, "listeners": WELL.listeners and WELL.listeners[:1]},
),
    ("open-files", "process 11 may open 1024 files", {"server_process": Process(11, 1024)}),
    (
"agent-answers", "process 10 is running but does not respond: timed out", {"api": AgentStatus("", error="timed out")},
),
    ("agent-version", "runs 0.1.0, but 0.2.0 is installed", {"api": api(version="0.1.0")}),
    ("agent-version", "runs build 1-0a of 0.2.0, but build 2-0b is", {"api": api(build="1-0a"), "build": "2-0b"}),
    ("config-entries", "EnvoyExtensions", {"api": api(unapplied_fields=("EnvoyExtensions[0]: it has no effect",))}),
    ("migration", "c1 is silent", {"api": api(migration="following", migration_problems=("c1 is silent",))}),
    ("parts", "mesh CA", {"api": api(conditions=(("server s1, mesh CA: no key", "rotate it", True),))}),
    ("proxy-tokens", "db is closed", {"api": api(proxy_token_problems=(("db is closed", "register it again"),))}),
    ("envoy", "web-proxy: Envoy refuses", {"api": api(envoy_problems=("web-proxy: Envoy refuses",))}),
    ("refused-traffic", "edge on c1", {"api": api(traffic=(("edge on c1 refuses traffic", "undo it", True),))}),
    ("proxies", "web-proxy: nothing listens on port 21000", {"api": api(proxies=(("web-proxy", 21000),))}),
    ("node-certificate", "expired 40 days ago", {"certificates": node_certificate(-90, -40)}),
    ("node-certificate", "expires in 2 hours, and should", {"certificates": node_certificate(-3, 0.1)}),
    ("https-certificate", "web.pem: expired", {"https_problem": "web.pem: expired"}),
    ("join-token", "damaged", {"uses_join_token": True, "join_token_problem": "damaged"}),
    ("join-token", "it ended", {"uses_join_token": True, "servers": (S1._replace(refusal="it ended"),)}),
    (
"server-ports", "0.2:8300 is unreachable", {"servers": (S1, ServerStatus("10.0.0.2:8300", unreachable="refused"))},
),
    ("join-addresses", "10.0.0.9: no answer", {"joins": {"10.0.0.9": "no answer"}}),
    ("trust", "10.0.0.1:8300, 10.0.0.2:8300: strange", {"servers": [s._replace(distrust="strange") for s in (S1, S2)]}),
    ("trust", "no secret", {"no_identity": "no secret", "servers": ()}),
    ("admission", "'n1' is taken", {"servers": [s._replace(refusal="'n1' is taken") for s in (S1, S2)]}),
    ("leader", "knows no leader", {"api": api(leader="")}),
    ("server-versions", "server s2 (10.0.0.2:8300) runs 0.1.9", {"servers": (S1, S2._replace(version="0.1.9"))}),
    ("agent-token", "do not know", {"api": api(token_is_known=False)}),
    ("agent-rights", "lacks service:write on web", {"api": api(lacks=("service:write on web",))}),
    ("dns", "127.0.0.1:8600: no answer", {"dns": {"127.0.0.1:8600": "no answer"}}),
    ("resolver", "does not find", {"resolver": "it does not find names"}),
    ("recursors", "10.0.0.53: no answer", {"recursors": {"10.0.0.53": "no answer"}}),
    ("clock", "clock is 60 minutes behind server s1", {"servers": [s._replace(clock_off_s=3600) for s in (S1, S2)]}),
    ("capacity", "server s2 (10.0.0.2:8300): 9 of 10", {"servers": (S1, S2._replace(near=(("9 of 10", "more"),)))}),
    ("clock", "agrees with the other servers", {"servers": (S1, S2, S3._replace(clock_off_s=-9))}),
    ("clock", "9 seconds ahead of server s3", {"servers": (S1, S2, S3._replace(clock_off_s=-9))}),
]  # fmt: skip


@pytest.mark.parametrize(("name", "found", "changes"), CASES)
def test_each_problem_gives_one_finding(name: str, found: str, changes: dict[str, Any]) -> None:
    told = faults(replace(WELL, **changes))
    assert list(told) == [name]
    assert found in told[name]


@pytest.mark.parametrize("is_server", [True, False])
def test_server_without_a_leader_is_told_that_it_may_await_admission(is_server: bool) -> None:
    facts = replace(WELL, api=api(leader=""), config=replace(CONFIG, server=is_server))
    (fix,) = (one.fix for one in examine(facts) if one.name == "leader")
    assert (f"`rostra operator raft add-peer {CONFIG.node_name}`" in fix) == is_server
    assert fix.endswith("`rostra recover plan`")


def test_setting_that_turns_the_fast_path_off_is_named_but_is_no_fault() -> None:
    findings = examine(replace(WELL, api=api(fast_path_disabled_by=("limits.rpc_rate",))))
    remarks = [(one.status, one.found) for one in findings if one.found and one.name not in OF_CHECKLIST]
    assert remarks == [(HEALTHY, "the HTTP fast path is off because of limits.rpc_rate")]


@pytest.mark.parametrize(("value", "advice"), [("hashed", 'set "sealed"'), ("sealed", '"hashed" on all servers')])
def test_note_says_when_to_choose_the_other_token_secrets(value: str, advice: str) -> None:
    findings = examine(replace(WELL, config=replace(CONFIG, acl_enabled=True, acl_token_secrets=value)))
    assert [(one.status, advice in one.found) for one in findings if one.found and one.name not in OF_CHECKLIST] == [
        (HEALTHY, True)
    ]


@pytest.mark.parametrize(
    ("changes", "text"),
    [
        (
            {"api": api(envoy_versions=("", "1.36.4", "1.36.11", "1.40.0"))},
            "1.36.4 lacks the security fixes of 1.36.11",
        ),
        ({"api": api(envoy_versions=("1.40.9", "1.41.0"))}, "Envoy 1.41.0 is newer than the versions"),
        ({"redirects": (Redirect("rostra_redirect_15001", True, False),)}, "redirect-traffic -restore"),
        ({"replaced_libraries": {"rostra-server": ["libc.so.6"]}}, "one server at a time"),
    ],
)
def test_due_maintenance_is_a_note(changes: dict[str, Any], text: str) -> None:
    (finding,) = set(examine(replace(WELL, **changes))) - set(examine(WELL))
    assert finding.status == HEALTHY
    assert text in finding.found


def test_redirect_does_not_change_the_outcome_for_other_users_than_root() -> None:
    unlisted = examine(replace(WELL, redirects=(Redirect("rostra_redirect_15001", None, True),)))
    assert [one.status for one in unlisted] == [one.status for one in examine(replace(WELL, redirects=()))]
    assert "only root can list" in str(unlisted)


def test_every_doctor_test_can_fail() -> None:
    others = {"configuration", "consul-api", "http-fast-path", "libraries", "upgrade", *OF_LINKS, *OF_CHECKLIST}
    assert {name for name, _, _ in CASES} | others == {test.name for test in TESTS}


def test_invalid_configuration_skips_the_other_tests() -> None:
    findings = examine(Facts(NOW, "0.2.0", config_problems=("a.hcl:1:1: unknown key",)))
    assert [one.found for one in findings if one.status == FAULT] == ["a.hcl:1:1: unknown key"]
    assert not [one for one in findings if one.status == HEALTHY]


UNREACHABLE = (ServerStatus("10.0.0.1:8300", unreachable="refused"),)
SECURED = replace(CONFIG, acl_enabled=True)


@pytest.mark.parametrize(
    ("names", "reason", "changes"),
    [
        ("proxies proxy-tokens envoy", "hidden", {"api": api(proxies_skipped="hidden")}),
        ("agent-token agent-rights", "why", {"config": SECURED, "api": api(token_is_known=None, tokens_skipped="why")}),
        ("secret-files data-owner", "too slow", {"data_files": (), "unfinished": {"data_files": "too slow"}}),
        ("resolver", "too slow", {"resolver": None, "unfinished": {"resolver": "too slow"}}),
        ("trust admission clock server-versions capacity", "no server responded", {"servers": UNREACHABLE}),
    ],
)
def test_a_test_without_evidence_is_skipped_with_the_reason(names: str, reason: str, changes: dict[str, Any]) -> None:
    findings = examine(replace(WELL, **changes))
    skipped = {one.name: one.not_run.reason for one in findings if one.not_run and one.not_run.is_skipped}
    assert skipped == dict.fromkeys(names.split(), reason)


def test_dependent_failure_is_not_reported() -> None:
    gone = replace(
        WELL,
        agent=None,
        server_process=None,
        api=AgentStatus("", error="refused"),
        dns={"a": "no answer"},
        resolver="none",
    )
    taken = replace(gone, listeners=(Listener("tcp", "127.0.0.1", 8500, 9, "nginx"),))
    assert list(faults(replace(gone, listeners=()))) == ["agent"]
    assert list(faults(taken)) == ["port-taken"]
    lost = replace(WELL, api=api(leader=""), servers=(S1, *(s._replace(unreachable="refused") for s in (S2, S3))))
    assert list(faults(lost)) == ["server-ports"]


@pytest.mark.parametrize("down", [1, 3])
def test_unreachable_servers_do_not_pass_as_join_addresses(down: int) -> None:
    lost = [ServerStatus(one.address, unreachable="refused") for one in (S1, S2, S3)[:down]]
    joins = {one.address.replace("8300", "8301"): "refused" for one in lost}
    found = {one.name: one for one in examine(replace(WELL, servers=(*lost, *(S1, S2, S3)[down:]), joins=joins))}
    assert found["join-addresses"].status == UNKNOWN
    assert ("docs/operate/disaster-recovery.md" in found["server-ports"].fix) == (down == 3)


@pytest.mark.parametrize("address", [S2.address.replace("8300", "8301"), "10.0.0.9"])
def test_timeout_of_a_join_address_is_not_blamed_on_retry_join(address: str) -> None:
    (finding,) = [one for one in examine(replace(WELL, joins={address: "timed out"})) if one.name == "join-addresses"]
    assert "timed out" in finding.found
    assert "packet loss" in finding.fix
    assert "correct `retry_join`" not in finding.fix


def skip_reasons(facts: Facts) -> dict[str, str]:
    return {one.name: one.not_run.reason for one in examine(facts) if one.not_run}


def test_unusable_identity_is_the_reason_why_no_server_is_tested() -> None:
    reasons = skip_reasons(replace(WELL, servers=None, joins=None, no_identity="node.key: damaged"))
    assert reasons["server-ports"] == reasons["join-addresses"] == "this node has no usable identity"


def test_own_stopped_server_is_not_blamed_on_a_test_that_passed() -> None:
    own = ServerStatus(S1.address, unreachable="refused", is_here=True)
    facts = replace(WELL, server_process=None, servers=(own, S2, S3), joins={"10.0.0.1": "refused"})
    assert "server-ports" not in faults(facts)
    assert skip_reasons(facts)["join-addresses"] == "a server is unreachable"

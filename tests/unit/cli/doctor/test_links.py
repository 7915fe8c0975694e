"""The findings of `rostra doctor` about links to other datacenters."""

from dataclasses import replace
from typing import Any

import pytest

from rostra.cli.doctor.facts import LinkStatus, Replication, SiteStatus
from rostra.cli.doctor.findings import FAULT, HEALTHY, Finding, examine
from tests.support.agent.doctor_facts import CONFIG, OF_LINKS, WELL, api

PRIMARY = LinkStatus("dc1", "active", level=5)
SECONDARY = SiteStatus("dc2", 5, "dc1", (PRIMARY,), ("dc2",), Replication("running", 0.5))


def findings(configured: str = "dc1", *, is_server: bool = True, **changes: Any) -> list[Finding]:
    config = replace(CONFIG, datacenter="dc2", primary_datacenter=configured, server=is_server)
    found = examine(replace(WELL, config=config, api=api(site=SECONDARY._replace(**changes))))
    return [one for one in found if one.name in OF_LINKS]


def with_link(state: str, reason: str = "", level: int = 5) -> dict[str, Any]:
    return {"links": (PRIMARY, LinkStatus("dc3", state, reason, 86_400_000, level))}


def with_secondary(*replication: Any) -> dict[str, Any]:
    secondaries = (("dc1", Replication("retrying", 3)), ("dc3", Replication(*replication)))
    return {"configured": "dc2", "primary": "dc2", "replication": None, "secondary_replication": secondaries}


PEER = LinkStatus("shop", "active", level=5, is_peer=True)
CASES = [
    (
        "links",
        "terminated",
        "rostra peering delete -name=shop",
        {"links": (PRIMARY, PEER._replace(state="terminated"))},
    ),
    ("imports", "shop is over its quota", "export fewer", {"links": (PRIMARY, PEER._replace(withheld=3))}),
    ("mesh-gateways", "1 of 2 mesh gateways of this site", "mesh check", {"gateways": (("", 1, 2), ("dc1", 1, 2))}),
    ("mesh-gateways", "2 of 2 mesh gateways of dc1", "their hosts at dc1", {"gateways": (("", 2, 2), ("dc1", 0, 2))}),
    ("primary", "no link to the primary, dc1", "rostra link create", {"links": (PEER._replace(name="dc1"),)}),
    ("links", "failing since 1970-01-02T00:00:00Z: refused", "servers of dc3 run", with_link("failing", "refused")),
    ("links", "trying to connect", "dc3 may also have to accept", with_link("establishing")),
    ("links", "waiting to be accepted", "rostra link accept dc3", with_link("waiting")),
    ("links", "terminated by the other site", "rostra link remove dc3", with_link("terminated")),
    ("links", "in conflict", "rostra link follow", with_link("conflict", "two primaries")),
    ("primary", "is dc3, but the cluster's primary is dc1", "rostra link follow dc3", {"configured": "dc3"}),
    ("primary", "is dc1, but the cluster's primary is dc2", 'primary_datacenter = "dc2"', {"primary": "dc2"}),
    ("primary", "follows no primary", "restart all servers", {"primary": "", "replication": None}),
    ("primary", "no link to the primary, dc1", "rostra link create dc2", {"links": ()}),
    ("link-levels", "feature level 6, but this site has 5", "upgrade", {"links": (PRIMARY._replace(level=6),)}),
    ("replication", "has stopped: too new", "rostra link block", {"replication": Replication("stopped", 0, "too new")}),
    ("replication", "61 s behind dc1", "rostra link status dc1", {"replication": Replication("behind", 61)}),
    ("replication", "of this site is unknown", "leader", {"replication": Replication("unreachable")}),
    ("replication", "dc3 does not replicate", "on a server of dc3", with_secondary("stopped", 0, "too new")),
    ("replication", "dc3 is 61 s behind", "`rostra link block` in dc3", with_secondary("behind", 61)),
    ("replication", "dc3 is unreachable: down", "on a server of dc3", with_secondary("unreachable", 0, "down")),
    ("replication", "dc3 no longer follows", "keep the site that has the data", with_secondary("other-primary")),
    ("links", "active, but calls are refused", "follow the message", with_link("active", "calls are refused")),
    ("imports", "outdated: no", "server of dc1", {"links": (PRIMARY._replace(reason="no", import_problem="no"),)}),
    ("local-overrides", "(blocked tokens: 2)", "rostra link unblock", {"blocked_tokens": 2}),
    ("local-overrides", "(local denies: 1)", "rostra link unblock", {"local_denies": 1}),
]


def test_healthy_secondary_passes_all_link_tests() -> None:
    assert [(one.name, one.status, one.found) for one in findings()] == [(name, HEALTHY, "") for name in OF_LINKS]


@pytest.mark.parametrize(("name", "found", "fix", "changes"), CASES)
def test_each_problem_gives_one_finding_with_a_fix(name: str, found: str, fix: str, changes: dict[str, Any]) -> None:
    (fault,) = (one for one in findings(**changes) if one.status == FAULT)
    assert fault.name == name
    assert found in fault.found
    assert fix in fault.fix
    assert "-force" not in fault.fix


def test_every_link_test_can_fail() -> None:
    assert {name for name, *_ in CASES} == set(OF_LINKS)


@pytest.mark.parametrize(
    ("note", "changes"),
    [
        ("dc3 also follows dc1, but has no link to this site", {"secondaries": ("dc2", "dc3")}),
        ("the link token for dc3 is unused", with_link("pending")),
        ("upgrade the servers of dc2", with_link("active", level=6)),
    ],
)
def test_notes_are_not_failures(note: str, changes: dict[str, Any]) -> None:
    (found,) = (one for one in findings(**changes) if one.found)
    assert found.status == HEALTHY
    assert note in found.found


def test_primary_datacenter_of_a_client_agent_is_ignored() -> None:
    assert {one.status for one in findings("dc3", is_server=False)} == {HEALTHY}


def test_link_tests_are_skipped_if_the_links_cannot_be_read() -> None:
    found = examine(replace(WELL, api=api(site_skipped="denied")))
    assert {one.name for one in found if one.not_run and one.not_run.is_skipped} == set(OF_LINKS)


def test_site_with_only_a_peer_has_no_findings_about_a_primary() -> None:
    found = findings("", primary="", links=(PEER,), secondaries=None, replication=None)
    assert {(one.status, one.found) for one in found} == {(HEALTHY, "")}


def test_introduced_link_that_has_never_connected_is_only_a_note() -> None:
    found = findings(links=(PRIMARY, LinkStatus("dc3", "establishing", level=5, is_optional=True)))
    assert FAULT not in {one.status for one in found}
    assert "have never reached each other" in str(found)

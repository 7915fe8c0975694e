"""The steps of `rostra mesh check` across a link, for states that are slow to produce with real sites."""

from typing import Any

import pytest

from rostra.cli.api import ApiError
from rostra.cli.commands.service_mesh.mesh_sites import Caller, of_link, of_upstream
from rostra.cli.diagnosis import FAIL, NOTE, OK, SKIP, Result

NO_GATEWAY = {"Healthy": 0, "Total": 0}
ONE_GATEWAY = {"Healthy": 1, "Total": 1}
SITE = {"IsPeer": False, "State": "active", "Since": "noon", "Reason": "", "TrustDomain": "b.consul", "OurName": "dc1"}
TARGET = {"Site": "dc2", "IsPeer": False, "Service": "api", "Subset": "", "Via": ["direct"], "Healthy": 1, "Total": 1}
OVER_QUOTA = {"Import": "over quota", "ImportReason": "too many"}


class RefusingSite:
    def get(self, path: str, query: dict[str, str]) -> None:
        assert query["dc"] == "dc2"
        assert query["source"] == "peer:dc1/web"
        raise ApiError(403, "ACL not found")


def check(site: dict[str, Any], target: dict[str, Any], *, is_filtered: bool = False) -> list[Result]:
    facts = {"Protocol": "tcp", "Problems": [], "Gateways": NO_GATEWAY, "FilteredByACLs": is_filtered}
    facts |= {"Sites": {"dc2": SITE | {"Gateways": ONE_GATEWAY} | site}}
    facts |= {"Routes": [[[TARGET | {"Import": "imported"} | target]]]}
    client: Any = RefusingSite()
    return [one for one in of_upstream(Caller(client, "web", facts, "", lambda _: ()), "api") if one.status != OK]


@pytest.mark.parametrize(
    ("site", "target", "status", "name", "found"),
    [
        ({"State": "failing", "Reason": "refused"}, {}, FAIL, "link to dc2", "failing since noon: refused"),
        ({"TrustDomain": ""}, {}, FAIL, "trust bundle of dc2", "has not arrived"),
        ({"TrustDomain": "", "Reason": "same trust domain"}, {}, FAIL, "trust bundle of dc2", "same trust domain"),
        ({}, OVER_QUOTA | {"Healthy": 0}, FAIL, "import of api from dc2", "over quota"),
        ({}, OVER_QUOTA, NOTE, "import of api from dc2", "over quota"),
        ({}, {"Via": ["local"]}, FAIL, "mesh gateways at this site", "no gateway"),
        ({}, {"Via": ["direct", "local"]}, NOTE, "mesh gateways at this site", "no gateway"),
        ({}, {}, SKIP, "intention web => api at dc2", "dc2 could not be asked: ACL not found"),
    ],
)
def test_first_broken_step_is_named(site: Any, target: Any, status: str, name: str, found: str) -> None:
    first = check(site, target)[0]
    assert first.status == status
    assert first.name == name
    assert found in first.found
    assert first.fix


def test_rows_that_acls_may_hide_are_skipped_and_not_reported_as_missing() -> None:
    results = check({}, {"Via": ["local"], "Healthy": 0, "Total": 0}, is_filtered=True)
    assert [one.status for one in results] == [SKIP, SKIP, SKIP]


def test_unknown_site_of_either_kind_gets_both_commands() -> None:
    (result,) = of_link({"Sites": {}}, "west")
    assert "`rostra peering generate-token -name=west`" in result.fix
    assert "`rostra link create west`" in result.fix

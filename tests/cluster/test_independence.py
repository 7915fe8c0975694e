"""`primary_datacenter` makes only a new, empty cluster a secondary."""

import pytest

from rostra.server.state.federation.link import REQUESTS
from tests.support.acl_cluster import manage
from tests.support.secondaries import Following
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

FOLLOW = "operator/primary/follow"
WEB_TO_DB = "connect/intentions/exact?source=web&destination=db"
DENY_ALL = {"SourceName": "*", "DestinationName": "*", "Action": "deny"}


def without_acls(directory, **dc2):
    return Following(
        directory, {"dc1": 1, "dc2": 1}, {"dc1": {"acl_enabled": False}, "dc2": {"acl_enabled": False, **dc2}}
    )


@pytest.mark.smoke
async def test_site_stays_independent_after_its_last_intention_is_deleted(tmp_path):
    async with without_acls(tmp_path, makes_links=False) as sites, sites.api("dc1") as dc1, sites.api("dc2") as dc2:
        await manage(dc1, "PUT", WEB_TO_DB, {"Action": "allow"})
        await manage(dc2, "PUT", WEB_TO_DB, {"Action": "allow"})
        await manage(dc2, "DELETE", WEB_TO_DB)
        await sites.link("dc1", "dc2")

        problem = await sites.problem("dc2", "is independent")
        assert problem.index("remove the setting") < problem.index("rostra link follow dc1")
        preview = await manage(dc2, "POST", FOLLOW, {"Datacenter": "dc1"})
        assert not preview["Done"]
        assert preview["Sites"][0]["Returning"] == ["intention web => db (allow)"]

        await manage(dc2, "POST", "connect/intentions", DENY_ALL)
        assert [one["Action"] for one in await manage(dc2, "GET", "connect/intentions")] == ["deny"]
        assert [one["Action"] for one in await manage(dc1, "GET", "connect/intentions")] == ["allow"]


async def test_removing_the_setting_frees_a_new_site_that_never_replicated(tmp_path):
    async with without_acls(tmp_path) as sites:
        await sites.introduce("dc1", "dc2", grants=(REQUESTS,))
        await sites.introduce("dc2", "dc1")
        await sites.problem("dc2", "has not granted")
        await sites["dc2"].stop("s1")

        await sites["dc2"].start("s1", primary_datacenter="")

        async with sites.api("dc2") as dc2:
            await eventually(lambda: manage(dc2, "PUT", WEB_TO_DB, {"Action": "deny"}))

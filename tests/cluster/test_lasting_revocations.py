"""Only a deliberate act ends the block of a token, and the deletion of an auth method leaves none of its tokens."""

import time
from contextlib import asynccontextmanager

import jwt
import pytest

from tests.support.acl.management import KEY, PUBLIC_KEY
from tests.support.acl_cluster import MANAGEMENT_TOKEN, acl_cluster, manage
from tests.support.secondaries import Following
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

MANAGER = {"X-Consul-Token": MANAGEMENT_TOKEN}
METHOD = "acl/auth-method/ci"


@asynccontextmanager
async def two_sites(directory):
    async with Following(directory, {"dc1": 1, "dc2": 1}) as sites, sites.api("dc1") as dc1, sites.api("dc2") as dc2:
        await sites.follow("dc2")
        await eventually(lambda: sites.row("dc1", "dc2").federation_id)
        yield sites, dc1, dc2


async def save(api):
    return (await api.call("GET", "/v1/snapshot", None, MANAGER)).body


async def restore(api, snapshot):
    assert (await api.call("PUT", "/v1/snapshot?force", snapshot, MANAGER)).status == 200


async def use(api, token):
    return await api.call("GET", "/v1/acl/token/self", None, {"X-Consul-Token": token["SecretID"]})


async def block(api, token):
    assert await manage(api, "PUT", f"operator/overrides/token/{token['AccessorID']}") is True


async def blocked(api):
    return [one["AccessorID"] for one in await manage(api, "GET", "operator/overrides")]


async def none_is_blocked(api):
    return not await blocked(api)


async def create_method(api, locality):
    config = {"JWTValidationPubKeys": [PUBLIC_KEY.decode()], "JWTSupportedAlgs": ["ES256"]}
    await manage(api, "PUT", METHOD, {"Type": "jwt", "TokenLocality": locality, "Config": config})
    await manage(api, "PUT", "acl/binding-rule", {"AuthMethod": "ci", "BindType": "service", "BindName": "web"})


async def log_in(api):
    bearer = jwt.encode({"sub": "job", "iat": int(time.time())}, KEY, "ES256")
    return await manage(api, "POST", "acl/login", {"AuthMethod": "ci", "BearerToken": bearer})


async def hand_over(sites, dc2):
    await sites.converged("dc2")
    assert (await manage(dc2, "POST", "operator/primary/promote"))["HandedOver"]
    await sites.converged("dc1", "dc2")


@pytest.mark.smoke
async def test_block_at_a_secondary_outlasts_a_restore_and_its_undoing_at_the_primary(tmp_path):
    async with two_sites(tmp_path) as (sites, dc1, dc2):
        old = await save(dc1)
        token = await manage(dc1, "PUT", "acl/token", {})
        await sites.converged("dc2")
        await block(dc2, token)
        before = await save(dc1)

        await restore(dc1, old)
        await sites.converged("dc2")
        await eventually(lambda: none_is_blocked(dc2))
        await restore(dc1, before)
        await sites.converged("dc2")

        assert "is blocked in dc2" in (await use(dc2, token)).text
        assert await blocked(dc2) == [token["AccessorID"]]
        assert await manage(dc2, "DELETE", f"operator/overrides/token/{token['AccessorID']}") is True
        assert (await use(dc2, token)).status == 200


async def test_block_applies_again_if_a_restore_brings_back_the_deleted_token(tmp_path):
    async with acl_cluster(tmp_path) as (_, [api]):
        token = await manage(api, "PUT", "acl/token", {})
        snapshot = await save(api)
        await block(api, token)
        await manage(api, "DELETE", f"acl/token/{token['AccessorID']}")
        await eventually(lambda: none_is_blocked(api))

        await restore(api, snapshot)

        assert "is blocked" in (await use(api, token)).text


async def test_block_spares_the_next_token_with_the_same_accessor_id(tmp_path):
    async with acl_cluster(tmp_path) as (_, [api]):
        token = await manage(api, "PUT", "acl/token", {})
        await block(api, token)
        await manage(api, "DELETE", f"acl/token/{token['AccessorID']}")
        await eventually(lambda: none_is_blocked(api))

        replacement = await manage(api, "PUT", "acl/token", {"AccessorID": token["AccessorID"]})

        assert (await use(api, replacement)).status == 200
        assert await blocked(api) == []


@pytest.mark.parametrize("later_locality", ["global", "local"])
async def test_previous_primary_deletes_a_method_only_after_its_global_tokens(tmp_path, later_locality):
    async with two_sites(tmp_path) as (sites, dc1, dc2):
        await create_method(dc1, "global")
        token = await log_in(dc1)
        await hand_over(sites, dc2)
        if later_locality == "local":
            await create_method(dc1, "local")

        refused = await dc1.call("DELETE", f"/v1/{METHOD}", None, MANAGER)

        assert refused.status != 200
        assert token["AccessorID"] in refused.text
        assert (await manage(dc1, "GET", METHOD))["Name"] == "ci"
        await manage(dc1, "DELETE", f"acl/token/{token['AccessorID']}")
        await sites.converged("dc1", "dc2")
        await manage(dc1, "DELETE", METHOD)
        assert await manage(dc1, "GET", "acl/auth-methods") == []


async def test_new_primary_deletes_the_tokens_of_the_previous_primarys_method(tmp_path):
    async with two_sites(tmp_path) as (sites, dc1, dc2):
        await create_method(dc1, "global")
        token = await log_in(dc1)
        await hand_over(sites, dc2)

        await manage(dc2, "DELETE", METHOD)

        await sites.converged("dc1", "dc2")
        assert (await use(dc1, token)).status == 403
        assert (await use(dc2, token)).status == 403
        await manage(dc1, "DELETE", METHOD)


async def test_secondary_without_the_method_does_not_report_its_deletion(tmp_path):
    async with two_sites(tmp_path) as (sites, dc1, dc2):
        await create_method(dc1, "global")
        token = await log_in(dc1)
        await sites.converged("dc2")

        refused = await dc2.call("DELETE", f"/v1/{METHOD}", None, MANAGER)

        assert refused.status != 200
        assert token["AccessorID"] in refused.text
        assert "-datacenter=dc1" in refused.text


async def test_secondary_deletes_its_own_method_although_the_primary_has_one_of_that_name(tmp_path):
    async with two_sites(tmp_path) as (sites, dc1, dc2):
        await create_method(dc1, "global")
        await create_method(dc2, "local")
        of_primary = await log_in(dc1)
        own = await log_in(dc2)
        await sites.converged("dc2")

        await manage(dc2, "DELETE", METHOD)

        assert (await use(dc2, own)).status == 403
        assert (await use(dc2, of_primary)).status == 200


async def test_previous_primary_deletes_a_method_that_the_new_primary_has_created_again(tmp_path):
    async with two_sites(tmp_path) as (sites, dc1, dc2):
        await create_method(dc1, "global")
        await hand_over(sites, dc2)
        await create_method(dc2, "global")
        token = await log_in(dc2)
        await sites.converged("dc1", "dc2")

        await manage(dc1, "DELETE", METHOD)

        assert (await use(dc1, token)).status == 200

"""The lifetime of a login's token, by the type and the `MaxTokenTTL` of its auth method."""

from datetime import datetime
from urllib.parse import parse_qsl, urlsplit

import pytest

from tests.support.acl_cluster import acl_cluster, manage
from tests.support.identity_provider import CLIENT_ID, CLIENT_SECRET, running_provider

pytestmark = pytest.mark.slow

REDIRECT = "http://localhost:8550/oidc/callback"


@pytest.mark.parametrize(
    ("method", "lifetime_h"),
    [({"Type": "oidc"}, 12), ({"Type": "oidc", "MaxTokenTTL": "24h"}, 24), ({"Type": "jwt"}, None)],
)
async def test_only_an_oidc_login_expires_by_default(tmp_path, method, lifetime_h):
    with running_provider() as provider:
        async with acl_cluster(tmp_path) as (_, [api]):
            config = {"OIDCDiscoveryURL": provider.url, "JWTSupportedAlgs": ["ES256"]}
            if method["Type"] == "oidc":
                config |= {"OIDCClientID": CLIENT_ID, "OIDCClientSecret": CLIENT_SECRET}
                config |= {"AllowedRedirectURIs": [REDIRECT]}
            await manage(api, "PUT", "acl/auth-method/sso", {**method, "Config": config})
            await manage(api, "PUT", "acl/binding-rule", {"AuthMethod": "sso", "BindType": "service", "BindName": "a"})

            token = await (oidc_login(api) if method["Type"] == "oidc" else jwt_login(api, provider))

    assert hours_valid(token) == lifetime_h


async def oidc_login(api):
    client = {"AuthMethod": "sso", "ClientNonce": "nonce"}
    started = await manage(api, "POST", "acl/oidc/auth-url", {**client, "RedirectURI": REDIRECT})
    query = dict(parse_qsl(urlsplit(started["AuthURL"]).query))
    return await manage(api, "POST", "acl/oidc/callback", {**client, "State": query["state"], "Code": query["nonce"]})


async def jwt_login(api, provider):
    bearer = provider.signed(iss=provider.url)
    return await manage(api, "POST", "acl/login", {"AuthMethod": "sso", "BearerToken": bearer})


def hours_valid(token):
    if "ExpirationTime" not in token:
        return None
    lifetime = datetime.fromisoformat(token["ExpirationTime"]) - datetime.fromisoformat(token["CreateTime"])
    return round(lifetime.total_seconds() / 3600)

"""The timeline, the versions and the audit log say who made a change, also after a logout, and what it was."""

import json
import time
from pathlib import Path
from typing import Any

import jwt
import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from rostra.acl.authorizer import EVERYTHING
from rostra.server.state.access.acl import SetToken
from rostra.server.state.tables import Tables
from tests.support.acl_cluster import MANAGEMENT_TOKEN, manage
from tests.support.secondaries import Following
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

ANN = r"sso:17 at\n (ann@example.com)"
INTENTION = "connect/intentions/exact?source=*&destination=api"


async def log_in(api: Any, **claims: object) -> Any:
    key = ec.generate_private_key(ec.SECP256R1())
    public = key.public_key().public_bytes(serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo)
    config = {"JWTValidationPubKeys": [public.decode()], "JWTSupportedAlgs": ["ES256"], "ClaimMappings": {"email": "e"}}
    await manage(api, "PUT", "acl/auth-method", {"Name": "sso", "Type": "jwt", "Config": config})
    await manage(
        api, "PUT", "acl/binding-rule", {"AuthMethod": "sso", "BindType": "policy", "BindName": "global-management"}
    )
    bearer = jwt.encode({**claims, "nbf": time.time(), "exp": time.time() + 3600}, key, "ES256")
    return (await api.call("POST", "/v1/acl/login", {"AuthMethod": "sso", "BearerToken": bearer})).json


async def timeline(api: Any, query: str, token: str = MANAGEMENT_TOKEN) -> Any:
    return (await api.get(f"/v1/rostra/timeline?{query}", **{"X-Consul-Token": token})).json["Entries"]


async def test_change_keeps_its_author_and_values_after_a_logout(tmp_path: Path) -> None:
    async with Following(tmp_path, {"dc1": 1}) as sites, sites.api("dc1") as api:
        await eventually(lambda: manage(api, "PUT", "rostra/history/prefix/app/"))
        await manage(api, "PUT", INTENTION, {"Action": "deny"})
        token = await log_in(api, sub="17 at\n", email="ann@example.com")
        as_ann = {"X-Consul-Token": token["SecretID"]}
        edited = {"Description": "bob", "Local": True, "Policies": token["Policies"]}
        await manage(api, "PUT", f"acl/token/{token['AccessorID']}", edited)
        await api.call("PUT", f"/v1/{INTENTION}", {"Action": "allow"}, as_ann)
        await api.call("POST", "/v1/acl/logout", b"", as_ann)

        change = (await timeline(api, "service=web"))[-1]
        assert change["Subject"] == ANN
        assert change["Changes"] == [{"Field": "Action", "Old": "deny", "New": "allow"}]
        of_token = [one for one in await timeline(api, "kind=token") if one["Name"] == token["AccessorID"]]
        assert [(one["Summary"], one["Output"]) for one in of_token] == [
            ("created", ANN),
            ("changed", ANN),
            ("deleted", ANN),
        ]
        assert "PUBLIC KEY" not in str(await timeline(api, ""))
        versions = await manage(api, "GET", "rostra/history/intention?source=*&destination=api")
        assert versions["Versions"][0]["Actor"]["Subject"] == ANN
        audit = await api.get("/v1/operator/audit?actor=17%20at", **{"X-Consul-Token": MANAGEMENT_TOKEN})
        login, write, _ = map(json.loads, audit.text.splitlines())
        assert login["Kind"] == "acl.set-token"
        assert login["Subject"] == write["Subject"] == ANN
        assert write["Actor"] == f"{token['AccessorID']} at {versions['Versions'][0]['Actor']['Node']}"

        await manage(api, "PUT", "acl/policy", {"Name": "p", "Rules": 'acl = "read" service "api" { policy = "read" }'})
        narrow = await manage(api, "PUT", "acl/token", {"Policies": [{"Name": "p"}]})
        visible = str(await timeline(api, "", narrow["SecretID"]))
        assert "* => api" in visible
        assert "ann@" not in visible

        for value in (b"hunter2", b"other"):
            await manage(api, "PUT", "kv/app/k", value)
        assert "hunter2" not in str(await timeline(api, ""))
        assert "hunter2" in str(await timeline(api, "kind=key"))
        await manage(api, "DELETE", "rostra/history/kv/app/k")
        assert "hunter2" not in str(await timeline(api, "kind=key"))


def test_no_client_may_choose_a_subject() -> None:
    assert not SetToken("a", {"subject": "sso:ann"}).allowed(EVERYTHING, Tables())

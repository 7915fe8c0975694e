"""Signed JWTs, their key sets, and the routes that require them."""

import base64
import json
from typing import Any

import jwt
from cryptography.hazmat.primitives.asymmetric import ec

from tests.support.mesh_entries import entry

FORWARDED = [{"Header": {"Name": "Authorization", "ValuePrefix": "Bearer ", "Forward": True}}]


def requiring(*names: str) -> dict[str, Any]:
    return {"JWT": {"Providers": [{"Name": name} for name in names]}}


def route(listener: str, **paths: Any) -> Any:
    """Return an http-route to `api`, with a rule for each of these paths and its filters."""
    rules = [
        {"Matches": [{"Path": {"Match": "prefix", "Value": f"/{path}"}}], "Filters": filters}
        for path, filters in paths.items()
    ]
    rules = [rule | {"Services": [{"Name": "api"}]} for rule in (*rules, {})]
    return entry("http-route", listener, Parents=[{"Name": "edge", "SectionName": listener}], Rules=rules)


KEY = ec.generate_private_key(ec.SECP256R1())


def key_set(*keys):
    return {"keys": [jwt.get_algorithm_by_name("ES256").to_jwk(key.public_key(), as_dict=True) for key in keys]}


def local_keys(*keys):
    return {"Local": {"JWKS": base64.b64encode(json.dumps(key_set(*keys)).encode()).decode()}}


def bearer(key=KEY, **claims):
    return {"headers": {"authorization": "Bearer " + jwt.encode({"iss": "sso", "aud": "shop"} | claims, key, "ES256")}}

"""How Envoy gets the keys of a JWT provider."""

import base64
import json

import pytest

from rostra.agent.proxies.envoy.credentials import file_watches
from rostra.agent.proxies.envoy.credentials.key_watches import normalized
from rostra.agent.proxies.xds.filters import jwt_keys, key_formats
from rostra.agent.proxies.xds.resources import Compiler
from rostra.agent.proxies.xds.traffic import Inbound, Traffic
from rostra.runtime.clients.http_client import Unreachable
from tests.support.agent.xds import SNAPSHOT
from tests.support.mesh_entries import entry


@pytest.mark.parametrize(("longest", "first_s", "longest_s"), [("30s", 1, 30), ("500ms", 0.5, 0.5)])
def test_max_interval_applies_without_a_base_interval(longest, first_s, longest_s):
    remote = {"URI": "http://127.0.0.1:1/keys", "RetryPolicy": {"RetryPolicyBackOff": {"MaxInterval": longest}}}
    provider = entry("jwt-provider", "sso", JSONWebKeySet={"Remote": remote})
    compiled = Compiler().compile(SNAPSHOT, Traffic("api-gateway", Inbound("edge", {}, (), {}), ()))
    backoff = jwt_keys._remote(compiled, "sso", provider["JSONWebKeySet"]["Remote"])["retry_policy"]["retry_back_off"]
    seconds = {name: float(value.removesuffix("s")) for name, value in backoff.items()}
    assert seconds == {"base_interval": first_s, "max_interval": longest_s}


def key_set(*purposes):
    keys = [{"kty": "oct", "k": "c2VjcmV0", "kid": str(n)} | purpose for n, purpose in enumerate(purposes)]
    return json.dumps({"keys": keys}).encode()


def from_file(data):
    return file_watches.checked(file_watches.JWKS, ["keys.json"], [data])[0]


def from_entry(data):
    return key_formats.local_key_set(base64.b64encode(data).decode())


@pytest.mark.parametrize("for_envoy", [normalized, from_file, from_entry])
def test_envoy_gets_no_encryption_key(for_envoy):
    signing = {}, {"use": "sig"}, {"key_ops": ["verify"]}, {"key_ops": ["sign"]}, {"key_ops": 1}
    data = key_set(*signing, {"use": "enc"}, {"key_ops": ["encrypt", "wrapKey"]})
    assert sorted(key["kid"] for key in json.loads(for_envoy(data))["keys"]) == [*"01234"]


def test_key_set_with_only_encryption_keys_is_refused():
    data = key_set({"use": "enc"})
    with pytest.raises(Unreachable, match="signing key"):
        normalized(data)
    with pytest.raises(ValueError, match="signing key"):
        from_file(data)
    (error,) = key_formats.errors_in({"JSONWebKeySet": {"Local": {"JWKS": base64.b64encode(data).decode()}}})
    assert "encryption" in error.message

"""Entries that Envoy would refuse are refused when they are written."""

from __future__ import annotations

from typing import Any

import pytest

from rostra.agent.config.check_entries import read_entry


def to(**destination: Any) -> Any:
    return {"Kind": "service-router", "Routes": {"Match": {"HTTP": {"PathPrefix": "/"}}, "Destination": destination}}


LISTENER = {"Name": "a", "Port": 1, "Protocol": "http"}
RING = {"Policy": "ring_hash", "RingHashConfig": {"MinimumRingSize": 9, "MaximumRingSize": 8}}


@pytest.mark.parametrize(
    ("given", "told"),
    [
        (to(PerTryTimeout="5s", RequestTimeout="5s", NumRetries=2), "RequestTimeout of 5s: 3 tries of 5s take 15s"),
        (to(PerTryTimeout="20s"), "requires a RequestTimeout"),
        (to(RequestHeaders={"Set": {"Host": "a"}}), "cannot be changed"),
        (to(ResponseHeaders={"Remove": [""]}), "not a valid header name"),
        (to(RequestHeaders={"Add": {"a": "b\r\nc: d"}}), "control character"),
        (to(PrefixRewrite="/\n"), "is not a valid path"),
        ({"Kind": "service-resolver", "LoadBalancer": RING}, "must be in order"),
        ({"Kind": "api-gateway", "Listeners": LISTENER | {"TLS": {"MinVersion": "TLSv1_3"}}}, "plain text"),
        ({"Kind": "ingress-gateway", "TLS": {"TLSMaxVersion": "TLSv1_1"}}, "less than"),
        ({"Kind": "ingress-gateway", "TLS": {"CipherSuites": ["RC4"]}}, "unsupported cipher suite"),
        ({"Kind": "jwt-provider", "JSONWebKeySet": {"Local": {"JWKS": "e30="}}}, "no set of keys"),
        ({"Kind": "jwt-provider", "JSONWebKeySet": {"Remote": {"URI": "https://a:99999/"}}}, "no valid port"),
    ],
)
def test_entry_that_envoy_rejects_is_refused(given: Any, told: str) -> None:
    (fault,) = read_entry(given | {"Name": "api"}).errors
    assert told in fault.message

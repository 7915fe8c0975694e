"""A sample CA root and catalog registration for tests of the HTTP API."""

from tests.support.store_servers import CLUSTER

PEM = "-----BEGIN CERTIFICATE-----\nMIIB\n-----END CERTIFICATE-----\n"
ROOT = {
    "id": "1f:6e",
    "name": "Mesh CA Root Cert",
    "serial": 7,
    "signing_key_id": "ec:67",
    "trust_domain": f"{CLUSTER}.consul",
    "not_before_ms": 1_700_000_000_000,
    "not_after_ms": 2_000_000_000_000,
    "cert_pem": PEM,
}

REGISTRATION = {
    "Node": "n1",
    "Address": "10.0.0.1",
    "Service": {
        "ID": "web-2",
        "Service": "web",
        "Tags": ["a", "b"],
        "Address": "1.2.3.4",
        "Port": 80,
        "Meta": {"m": "1"},
        "Weights": {"Passing": 5, "Warning": 2},
        "TaggedAddresses": {"lan": {"Address": "9.9.9.9", "Port": 3}},
    },
    "Checks": [
        {"CheckID": "c1", "Name": "C1", "Status": "passing", "ServiceID": "web-2"},
        {"Name": "nodecheck", "Status": "warning", "Notes": "nn", "Output": "oo"},
    ],
}


def strip(value):
    """Without indexes, which differ from those of the other implementation."""
    if isinstance(value, dict):
        return {k: strip(v) for k, v in value.items() if k not in ("CreateIndex", "ModifyIndex")}
    return [strip(v) for v in value] if isinstance(value, list) else value

"""Sample roots of the mesh CA for the state machine."""


def root(root_id: str, **fields):
    return {
        "id": root_id,
        "name": "Rostra CA Root Cert",
        "serial": 1,
        "signing_key_id": "k",
        "trust_domain": "td.consul",
        "not_before_ms": 0,
        "not_after_ms": 1,
        "cert_pem": f"CERT {root_id}",
        **fields,
    }

"""Data of every kind for a migration, and the reads that compare both sides."""

import base64
import contextlib
import http.client
import threading
from collections.abc import Iterator
from typing import Any

from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from tests.support.migration.sides import Ask, secret

KEYS = 1000
SERVICES = 100
INTENTIONS = 50
POLICIES = 20


def seed(ask: Ask) -> None:
    """Write objects of each kind, in every form that clients use."""
    for at in range(0, KEYS, 50):
        values = [base64.b64encode(f"value {n}\0ü".encode() * (n % 7)).decode() for n in range(at, at + 50)]
        sets = [{"Verb": "set", "Key": f"app/{n % 9}/ü {n}", "Value": v, "Flags": n} for n, v in enumerate(values, at)]
        ask("PUT", "/v1/txn", [{"KV": one} for one in sets])
    ask("PUT", "/v1/kv/large", b"x" * 500_000)
    for n in range(SERVICES):
        service = {
            "ID": f"s{n}-1",
            "Service": f"s{n}",
            "Port": 1000 + n,
            "Tags": ["v1", f"t{n}"],
            "Meta": {"n": str(n)},
        }
        alive = {"Name": "alive", "Status": "passing", "Output": "well"}
        definition = {"TCP": f"10.1.0.{n}:1000", "Interval": "10s"}
        check = {"CheckID": f"c{n}", "ServiceID": f"s{n}-1", "Definition": definition, **alive}
        meta = {"external-node": "true", "external-probe": "true"}
        node = {"Node": f"ext{n % 30}", "Address": f"10.1.0.{n % 30}", "NodeMeta": meta}
        ask("PUT", "/v1/catalog/register", {**node, "Service": service, "Check": check})
    for n in range(INTENTIONS):
        intention = {"SourceName": f"s{n}", "DestinationName": f"s{n + 1}" if n else "*", "SourceType": "consul"}
        ask("POST", "/v1/connect/intentions", {**intention, "Action": ("allow", "deny")[n % 2], "Meta": {"n": str(n)}})
    for n in range(POLICIES):
        rules = f'key_prefix "app/{n}" {{ policy = "write" }}\nservice "s{n}" {{ policy = "read" }}\n'
        ask("PUT", "/v1/acl/policy", {"Name": f"p{n}", "Description": f"of {n}", "Rules": rules})
        given = {"Policies": [{"Name": f"p{n}"}], "ServiceIdentities": [{"ServiceName": f"s{n}"}]}
        ask("PUT", "/v1/acl/role", {"Name": f"r{n}", **given})
        ask("PUT", "/v1/acl/token", {"SecretID": secret(n), "Description": f"for {n}", "Roles": [{"Name": f"r{n}"}]})
    key = (
        ec.generate_private_key(ec.SECP256R1())
        .public_key()
        .public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
    )
    config = {"JWTValidationPubKeys": [key.decode()], "JWTSupportedAlgs": ["ES256"], "ClaimMappings": {"sub": "name"}}
    ask("PUT", "/v1/acl/auth-method", {"Name": "ci", "Type": "jwt", "MaxTokenTTL": "1h", "Config": config})
    for selector in ("value.name==a", "value.name==b"):
        rule = {"AuthMethod": "ci", "BindType": "service", "BindName": "${value.name}", "Selector": selector}
        ask("PUT", "/v1/acl/binding-rule", rule)
    ask("PUT", "/v1/config", {"Kind": "service-resolver", "Name": "z", "Subsets": {"v1": {}}, "ConnectTimeout": "3s"})
    redirect = {"Service": "z", "ServiceSubset": "v1"}
    ask("PUT", "/v1/config", {"Kind": "service-resolver", "Name": "a", "Redirect": redirect})
    for n in range(5):
        what = {"Service": f"s{n}", "OnlyPassing": True, "Tags": ["v1"]}
        ask("POST", "/v1/query", {"Name": f"q{n}", "Service": what, "DNS": {"TTL": "10s"}, "Token": secret(n)})


@contextlib.contextmanager
def clients(*sides: Ask) -> Iterator[list[int]]:
    """Read from each side continuously, and fail at the end if a read failed. Yields the count of each side."""
    stop = threading.Event()
    counts = [0] * len(sides)
    errors = list[str]()

    def ask_on(at: int) -> None:
        while not stop.is_set():
            try:
                sides[at]("GET", "/v1/health/service/web?passing")
                sides[at]("GET", "/v1/catalog/services")
            except (AssertionError, OSError, http.client.HTTPException) as e:
                errors.append(f"{at}: {e!r}")
            counts[at] += 1
            stop.wait(0.005)  # a pace

    threads = [threading.Thread(target=ask_on, args=(at,)) for at in range(len(sides))]
    for thread in threads:
        thread.start()
    try:
        yield counts
    finally:
        stop.set()
        for thread in threads:
            thread.join()
    assert not errors, errors[:5]


#: The reads that must give the same result on both sides.
LISTS = (
    "/v1/kv/?recurse",
    "/v1/connect/intentions",
    "/v1/acl/roles",
    "/v1/acl/auth-method/ci",
    "/v1/acl/binding-rules",
    "/v1/config/service-resolver",
    *(f"/v1/catalog/node/ext{n}" for n in range(30)),
    *(f"/v1/health/node/ext{n}" for n in range(30)),
    *(f"/v1/acl/policy/name/p{n}" for n in range(POLICIES)),
)
#: The fields that may differ between the sides.
OWN = {"CreateIndex", "ModifyIndex", "LockIndex", "ID", "CreatedAt", "UpdatedAt", "Hash", "Connect", "Proxy"}


def seen(ask: Ask, path: str) -> Any:
    def plain(value: Any) -> Any:
        if isinstance(value, dict):
            return {name: plain(one) for name, one in sorted(value.items()) if name not in OWN and one}
        return sorted(map(plain, value), key=str) if isinstance(value, list) else value

    return plain(ask("GET", path))

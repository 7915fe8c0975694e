"""The snapshot: a document in, a checked value out, and back."""

import json
import re
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import fields, replace

from rostra.connect_proxy.gateway.snapshot import GatewaySnapshot
from rostra.connect_proxy.snapshot import (
    Address,
    Endpoint,
    Leaf,
    Part,
    ProxySnapshot,
    Rule,
    SnapshotError,
    Upstream,
)

GOLDEN = Path(__file__).parents[2] / "golden"
#: What agents of version 0.1 wrote, and what they have written since: the destination of each intention, to which
#: networks proxies may connect, and what configuration entries say.
VERSIONS = [
    (GOLDEN / "proxy-snapshot-1.json", ("", ""), ()),
    (GOLDEN / "proxy-snapshot-2.json", ("web", "*"), ()),
    (GOLDEN / "proxy-snapshot-3.json", ("web", "*"), ("10.0.0.0/8",)),
    (GOLDEN / "proxy-snapshot-4.json", ("web", "*"), ("10.0.0.0/8",)),
    (GOLDEN / "proxy-snapshot-5.json", ("web", "*"), ("10.0.0.0/8",)),
    (GOLDEN / "proxy-snapshot-6.json", ("web", "*"), ("10.0.0.0/8",)),
    (GOLDEN / "proxy-snapshot-7.json", ("web", "*"), ("10.0.0.0/8",)),
    (GOLDEN / "proxy-snapshot-8.json", ("web", "*"), ("10.0.0.0/8",)),
    (GOLDEN / "proxy-snapshot-9.json", ("web", "*"), ("10.0.0.0/8",)),
    (GOLDEN / "proxy-snapshot-10.json", ("web", "*"), ("10.0.0.0/8",)),
    (GOLDEN / "proxy-snapshot-11.json", ("web", "*"), ("10.0.0.0/8",)),
    (GOLDEN / "proxy-snapshot-12.json", ("web", "*"), ("10.0.0.0/8",)),
    (GOLDEN / "proxy-snapshot-13.json", ("web", "*"), ("10.0.0.0/8",)),
]


def golden(destinations: tuple[str, str], targets: tuple[str, ...]) -> ProxySnapshot:
    """Return the snapshot that the golden documents encode."""
    return ProxySnapshot(
        proxy_id="web-sidecar-proxy",
        service="web",
        trust_domain="a.consul",
        datacenter="dc1",
        leaf=Leaf("cert", "key", "01:02", 1, 2),
        roots=("active", "old"),
        public=Address("10.0.0.1", 21000),
        local=Address("127.0.0.1", 8080),
        default_allow=True,
        intentions=(Rule("api", "deny", 9, "i1", destinations[0]), Rule("*", "allow", 5, "i2", destinations[1])),
        upstreams=(
            Upstream(
                name="db",
                bind_address="127.0.0.1",
                bind_port=9001,
                datacenter="dc1",
                identity="spiffe://a.consul/ns/default/dc/dc1/svc/db",
                endpoints=(Endpoint("10.0.0.2", 21000, 3),),
                connect_timeout_ms=700,
            ),
        ),
        targets=targets,
    )


def document() -> dict[str, Any]:
    found: dict[str, Any] = json.loads(VERSIONS[-1][0].read_bytes())
    return found


def holds(new: Any, old: Any) -> bool:
    """Whether a reader of `old` finds everything that it looks for in `new`."""
    if isinstance(old, dict):
        return isinstance(new, dict) and all(key in new and holds(new[key], value) for key, value in old.items())
    if isinstance(old, list):
        return isinstance(new, list) and len(new) == len(old) and all(map(holds, new, old))
    return type(new) is type(old) and new == old


@pytest.mark.parametrize(("path", "destinations", "targets"), VERSIONS)
def test_snapshots_of_any_agent_version_are_read(
    path: Path, destinations: tuple[str, str], targets: tuple[str, ...]
) -> None:
    assert ProxySnapshot.from_json(path.read_bytes()) == golden(destinations, targets)


@pytest.mark.parametrize("path", [path for path, *_ in VERSIONS])
def test_snapshot_has_the_keys_that_every_proxy_version_needs(path: Path) -> None:
    assert holds(json.loads(golden(("web", "*"), ("10.0.0.0/8",)).to_json()), json.loads(path.read_bytes()))


def test_json_round_trip():
    snapshot = ProxySnapshot.from_json(json.dumps(document()))
    assert json.loads(snapshot.to_json()) == document()
    assert ProxySnapshot.from_json(snapshot.to_json()) == snapshot


def test_keys_of_newer_agents_are_ignored_and_optional_ones_may_be_missing():
    small = {
        k: v for k, v in document().items() if k not in ("Public", "Local", "Intentions", "Upstreams", "DefaultAllow")
    }
    small["Leaf"]["Novelty"] = 1
    snapshot = ProxySnapshot.from_json(json.dumps({**small, "Novelty": {"a": 1}}))
    assert snapshot.public is None
    assert snapshot.default_allow is False


def test_the_key_is_not_printed():
    loud = document()
    loud["Leaf"]["KeyPEM"] = "very-secret"
    assert "very-secret" not in repr(ProxySnapshot.from_json(json.dumps(loud)))


def spoiled(path: str, value: object) -> dict[str, Any]:
    spoilt = document()
    *parents, last = path.split(".")
    place: Any = spoilt
    for key in parents:
        place = place[int(key)] if key.isdigit() else place[key]
    place[last] = value
    return spoilt


@pytest.mark.parametrize(
    ("path", "value", "told"),
    [
        ("ProxyID", "", "length >= 1 - at `$.ProxyID`"),
        ("ProxyID", None, "missing required field `ProxyID`"),
        ("Service", "a" * 300, "length <= 255 - at `$.Service`"),
        ("Service", "a\nb", "`service` has unprintable"),
        ("Targets", ["a", "a\nb"], "`targets` has unprintable"),
        ("Public.Port", 70000, "<= 65535 - at `$.Public.Port`"),
        ("Public.Port", "21000", "got `str` - at `$.Public.Port`"),
        ("Public.Port", True, "got `bool` - at `$.Public.Port`"),
        ("Public", 1, "got `int` - at `$.Public`"),
        ("Roots", [], "no peer could be trusted"),
        ("Roots", [1], "got `int` - at `$.Roots[0]`"),
        ("Roots", "x", "got `str` - at `$.Roots`"),
        ("Roots", ["x"] * 65, "length <= 64 - at `$.Roots`"),
        ("Leaf.KeyPEM", "x" * 70000, "length <= 65536 - at `$.Leaf.KeyPEM`"),
        ("DefaultAllow", "yes", "got `str` - at `$.DefaultAllow`"),
        ("Intentions.0.Action", "perhaps", "'perhaps' - at `$.Intentions[0].Action`"),
        ("Intentions.0.Action", ["allow"], "got `array` - at `$.Intentions[0].Action`"),
        ("Intentions.0.Precedence", 12, "<= 9 - at `$.Intentions[0].Precedence`"),
        ("Upstreams.0.Identity", "https://x", "spiffe://"),
        ("Upstreams.0.Endpoints", [{"Address": "a", "Port": 0}], ">= 1 - at `$.Upstreams[0].Endpoints[0].Port`"),
        ("Upstreams.0.BindPort", 21000, "both bind"),
    ],
)
def test_a_wrong_field_is_named(path, value, told):
    bad = spoiled(path, value)
    if told == "both bind":
        bad["Public"]["Address"] = "127.0.0.1"
    with pytest.raises(SnapshotError, match=re.escape(told)):
        ProxySnapshot.from_json(json.dumps(bad))


@pytest.mark.parametrize("text", [b"", b"[]", b"{", b"null", b"[" * 100_000, b" " * (9 << 20)])
def test_non_object_is_refused(text):
    with pytest.raises(SnapshotError):
        ProxySnapshot.from_json(text)


def test_null_is_an_absent_field_at_any_depth():
    snapshot = ProxySnapshot.from_json(json.dumps(spoiled("Upstreams.0.Endpoints.0.Weight", None) | {"Targets": None}))
    assert snapshot.upstreams[0].endpoints[0].weight == 1
    assert snapshot.targets == ()


@pytest.mark.parametrize("wrong", [{"port": 0}, {"port": "80"}, {"address": ""}, {"address": "a\nb"}])
def test_part_is_validated_on_construction_and_on_replacement(wrong):
    with pytest.raises(SnapshotError):
        Endpoint(**{"address": "a", "port": 80} | wrong)
    with pytest.raises(SnapshotError):
        replace(Endpoint("a", 80), **wrong)


def test_gateway_refuses_the_snapshot_of_a_sidecar():
    with pytest.raises(SnapshotError, match="omit -mesh-gateway"):
        GatewaySnapshot.from_json(json.dumps(document()))


#: The released keys of the parts that no golden snapshot has. A key follows its field's name, so a rename changes it.
KEYS = {
    "NamedPort": "ServerName Port",
    "TlsSettings": "MinVersion MaxVersion Ciphers Curve",
    "Site": "Name TrustDomain Datacenter IsPeer Roots OurNameThere Intermediates",
    "Balancing": "Policy Choices",
    "Ejection": "Failures ChancePercent SharePercentMax FirstMs",
    "Priority": "Identity ServerName Endpoints ConnectTimeoutMs Site GatewayAttempts",
    "TunnelSite": "Name TrustDomain Roots Identities Endpoints",
    "TunnelConfig": "Leaf TrustDomain Accepted Dialled",
    "Route": "Suffix Kind Site Endpoints Exported",
    "Destination": "Service Endpoints Stale",
    "GatewaySnapshot": (
        "ProxyID Listeners Routes Destinations LocalSources HostNames Targets ConnectTimeoutMs Servers Tunnels Closed"
    ),
}


@pytest.mark.parametrize("name", KEYS)
def test_part_keeps_its_released_keys(name):
    [part] = [one for one in Part.__subclasses__() if one.__name__ == name]
    assert {one.encode_name for one in fields(part)} >= set(KEYS[name].split())

"""Rotations on a virtual clock, with the real state and real certificates, which another library verifies."""

import random
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

import pytest
from cryptography import x509

from rostra.agent.proxies.snapshots.leaf import Leaf, renewal_at_ms
from rostra.agent.proxies.supervision.trust_report import some_of_each
from rostra.runtime.tls.csr import create_csr
from rostra.server.ca import issue, rotation
from rostra.server.ca.providers import new_provider
from rostra.server.ca.settings import read_config, settings_of
from rostra.server.ca.status import alarms_of, status_of
from rostra.server.state.engine.rows import MemberRow
from rostra.server.state.mesh.authority import (
    HOLDERS_MAX,
    INTERMEDIATE_KEY,
    Authority,
    Holder,
    ReportBundles,
    RotationRow,
    authority_of,
    edition_of,
    signing_key_name,
)
from rostra.server.state.mesh.ca import ROOT_KEY
from rostra.wire.errors import BadRequest, Conflict
from tests.support.ca.verification import is_good
from tests.support.store_servers import TRUST_DOMAIN, StoreServers

MINUTE = 60_000
HOUR = 3_600_000
URI = f"spiffe://{TRUST_DOMAIN}/ns/default/dc/dc1/svc/web"
SHORT = {"Config": {"LeafCertTTL": "1h"}}
_, REQUEST = create_csr(URI)


@dataclass
class Host:
    name: str
    skew_ms: int = 0
    away_until_ms: int = 0
    due_ms: int = 0
    roots_pem: str = ""
    leaf: Leaf = field(init=False)


class World:
    """A simulated cluster. It begins with a root as version 0.1 created it."""

    def __init__(self, seed: int = 0) -> None:
        self.servers = StoreServers(has_mesh_ca=True)
        self.chance = random.Random(seed)
        self.tables = self.servers.store.tables
        self.now_ms = self.ca.active.not_before_ms + HOUR
        self.hosts = [Host(name, self.chance.randint(-55_000, 55_000)) for name in ("s1", "a", "b", "c")]
        for host in self.hosts[1:]:
            self.tables.members.put(host.name, MemberRow(host.name, host.name, "client", "", host.name))
        self.write(rotation.configure(self.ca, SHORT, 0))
        self.passes(0)

    @property
    def ca(self) -> Authority:
        return authority_of(self.tables)

    @property
    def nodes(self) -> rotation.Nodes:
        return rotation.nodes_of(self.tables)

    def write(self, ca: Authority) -> None:
        self.servers.apply(ca.command("a test"))

    def begin(self, *, is_crossed: bool = False, forced: tuple[str, ...] = ()) -> str:
        ca = self.ca
        key_pem = issue.create_key()
        provider = new_provider({}, {}, TRUST_DOMAIN, self.now_ms, ())
        chain = provider.sign(issue.intermediate_request(key_pem, TRUST_DOMAIN), self.now_ms, 1000 * 3600)
        root = issue.root_row(x509.load_pem_x509_certificates(chain.encode()), TRUST_DOMAIN)
        secrets = {kind + root.id: key for kind, key in (provider.secrets() | {INTERMEDIATE_KEY: key_pem}).items()}
        cross = issue.cross_sign(ca.active.cert_pem, ca.secrets[ROOT_KEY + ca.active.id], root.cert_pem)
        planned = RotationRow(root.id, ca.config, cross if is_crossed else "", forced=forced)
        self.write(rotation.begin(ca, self.nodes, root, secrets, planned))
        return root.id

    def passes(self, ms: int) -> None:
        self.now_ms += ms
        for host in self.hosts:
            if host.away_until_ms <= self.now_ms:
                self._hears(host, self.ca)
        if step := rotation.next_step(self.ca, self.nodes, self.now_ms):
            self.write(step[1])

    def _hears(self, host: Host, ca: Authority) -> None:
        root = ca.active
        ttl_s = settings_of(ca.config).leaf_ttl_s
        host.roots_pem = "".join(one.cert_pem for one in ca.roots.values())
        if self.now_ms + host.skew_ms >= host.due_ms or host.leaf.root_id != root.id:
            key_pem = ca.secrets[signing_key_name(root)]
            new = issue.sign_leaf(root, key_pem, REQUEST, uri=URI, now_ms=self.now_ms, serial=1, ttl_s=ttl_s)
            chain_pem = new.cert_pem + rotation.chain_of(ca)
            host.leaf = Leaf("web", URI, "", chain_pem, "", new.valid_after_ms, new.valid_before_ms, root.id, 0)
            host.due_ms = renewal_at_ms(host.leaf, self.chance.random())
        self.says(host.name, Holder("proxy", tuple(ca.roots), root.id))

    def says(self, node: str, holder: Holder) -> None:
        self.servers.apply(ReportBundles(node, edition_of(self.ca.roots), (holder._asdict(),)))

    def failed_handshakes(self) -> list[tuple[str, str]]:
        """Return the handshakes that fail. Only the leaf of an unreachable host may have expired."""
        return [
            (one.name, other.name)
            for one in self.hosts
            for other in self.hosts
            if one.away_until_ms <= self.now_ms or self.now_ms + other.skew_ms < one.leaf.valid_before_ms
            if not is_good(one.leaf.cert_pem, other.roots_pem, self.now_ms + other.skew_ms)
        ]

    def cut_off(self) -> Host:
        self.hosts[1].away_until_ms = 1 << 62
        return self.hosts[1]


@pytest.mark.slow
@pytest.mark.seeds(0, long=range(1, 4))
def test_no_handshake_fails_in_ten_rotations_with_partitions(seed: int) -> None:
    world = World(seed)
    end_ms = world.now_ms + 40 * HOUR
    used = set[str]()
    while world.now_ms < end_ms or len(used) <= 10:
        assert world.now_ms < end_ms + 200 * HOUR, "rotations do not end"
        ca = world.ca
        luck = world.chance.random()
        if luck < 0.15:
            world.chance.choice(world.hosts).away_until_ms = world.now_ms + world.chance.randint(1, 90) * MINUTE
        elif luck < 0.18 and len(ca.roots) > 1:
            with suppress(Conflict):  # there is no older one
                world.write(rotation.roll_back(ca, world.now_ms))
        elif luck < 0.4 and not ca.rotation.next_id and len(ca.roots) < rotation.ROOTS_MAX:
            world.begin()  # not cross-signed: nothing but the acknowledgements protects it
        world.passes(world.chance.randint(1, 15) * MINUTE)
        used.add(world.ca.active.id)
        assert world.failed_handshakes() == []


@pytest.mark.parametrize("is_crossed", [True, False])
def test_forced_node_accepts_new_leaves_only_with_cross_signing(is_crossed: bool) -> None:
    world = World()
    world.cut_off()
    for _ in range(2):
        new_id = world.begin(is_crossed=is_crossed, forced=("a",))
        world.passes(MINUTE)
        world.passes(MINUTE)
        assert world.ca.active.id == new_id
        assert world.failed_handshakes() == ([] if is_crossed else [("s1", "a"), ("b", "a"), ("c", "a")])


def test_root_without_cross_signing_needs_force_for_a_down_node() -> None:
    world = World()
    world.tables.members.put("a", world.tables.members.rows["a"]._replace(status="failed"))
    with pytest.raises(Conflict, match="cut off:\na: its agent cannot be reached\nTo do it anyway: -force=a"):
        world.begin(forced=("b",))
    assert world.begin(forced=("a",)) == world.ca.rotation.next_id


@pytest.mark.parametrize("is_crossed", [True, False])
def test_holder_that_cannot_report_is_awaited_only_without_cross_signing(is_crossed: bool) -> None:
    world = World()
    world.cut_off()
    new_id = world.begin(is_crossed=is_crossed)
    world.says("a", Holder("envoy", can_say=False))
    world.passes(MINUTE)
    assert (world.ca.active.id == new_id) == is_crossed


def test_rotation_can_be_paused_and_rolled_back() -> None:
    world = World()
    before = world.ca
    world.begin()
    world.write(rotation.hold(world.ca, is_paused=True))
    world.passes(HOUR)
    assert world.ca.active == before.active
    world.write(rotation.roll_back(world.ca, world.now_ms))
    assert world.ca.roots == before.roots
    assert world.ca.secrets == before.secrets
    with pytest.raises(Conflict, match="has changed meanwhile"):
        world.write(before)


def test_rollback_is_idempotent() -> None:
    world = World()
    world.begin()
    world.passes(0)
    world.write(rotation.roll_back(world.ca, world.now_ms))
    with pytest.raises(Conflict, match="no previous root"):
        rotation.roll_back(world.ca, world.now_ms)


def test_proxy_without_a_leaf_does_not_deadlock_the_rotation() -> None:
    world = World()
    world.cut_off()
    world.begin()
    world.says("a", Holder("proxy"))
    world.passes(MINUTE)
    assert rotation.next_step(world.ca, world.nodes, world.now_ms) is None
    assert rotation.next_step(world.ca, world.nodes, world.now_ms, has_key=False) is not None


def test_node_forced_twice_keeps_a_chain_to_the_active_root() -> None:
    world = World()
    for config in ({}, SHORT):
        world.write(rotation.configure(world.ca, config, world.now_ms))
    world.cut_off()
    for _ in range(2):
        world.begin(is_crossed=True, forced=("a",))
        world.passes(MINUTE)
    for _ in range(3):
        world.passes(HOUR)
    assert world.failed_handshakes() == []
    assert status_of(world.ca, world.nodes, ())["Step"] == "retiring"


def test_previous_root_stays_until_its_last_leaf_expires() -> None:
    world = World()
    for config in ({}, SHORT):
        world.write(rotation.configure(world.ca, config, world.now_ms))
    world.begin()
    world.passes(0)
    world.passes(72 * HOUR)
    assert len(world.ca.roots) == 2
    world.passes(2 * MINUTE)
    assert len(world.ca.roots) == 1
    assert len(world.ca.secrets) == 2


def test_previous_root_is_removed_early_only_if_unused() -> None:
    world = World()
    world.begin()
    world.passes(0)
    world.cut_off()
    world.passes(MINUTE)
    with pytest.raises(Conflict, match=r"-force=a$"):
        rotation.finish(world.ca, world.nodes, ())
    world.write(rotation.finish(world.ca, world.nodes, ("a",)))
    world.passes(MINUTE)
    assert {shower for shower, _ in world.failed_handshakes()} == {"a"}


@pytest.mark.parametrize(
    ("hours", "is_due", "alarms"), [(300, False, 0), (400, True, 0), (510, True, 1), (910, True, 1)]
)
def test_intermediate_is_renewed_before_its_alarms(hours: int, is_due: bool, alarms: int) -> None:
    world = World()
    world.begin()
    world.passes(0)
    then_ms = world.now_ms + hours * HOUR
    told = status_of(world.ca, world.nodes, alarms_of(world.ca, world.ca.secrets, "", then_ms))
    assert rotation.needs_intermediate(world.ca, then_ms) == is_due
    assert sum("the intermediate expires" in alarm for alarm in told["Alarms"]) == alarms
    assert (told["Health"] == "critical") == (hours > 900)


def test_truncated_report_hides_no_bundle() -> None:
    behind = Holder("z", ("old",))
    told = some_of_each([*(Holder(f"p{n}", ("new", "old")) for n in range(200)), behind])
    assert len(told) == HOLDERS_MAX
    assert behind in told


@pytest.mark.parametrize(
    ("given", "told"),
    [
        ({"Provider": "aws-pca"}, 'unknown CA provider "aws-pca"'),
        (
            {"Config": {"leaf_cert_ttl": "1m", "LeafTTL": 1}},
            'did you mean "LeafCertTTL".*\nleaf cert TTL must be greater',
        ),
        ({"Config": {"LeafCertTTL": "8000h"}}, r"3 \* LeafCertTTL"),
        ({"Config": {"RootCertTTL": 1e30}}, "RootCertTTL must be"),
        ({"Config": {"PrivateKeyBits": 224}}, "EC key length must be one of"),
        ({"Config": {"RootCert": "x"}}, "must provide a private key"),
        ({"Provider": "vault", "Config": {"Address": "ftp://10.0.0.1"}}, "must be https.*\n.*needs RootPKIPath"),
        ({"Config": {"LeafCertTTL": "0s", "Namespace": "x"}}, "leaf cert TTL.*\nNamespace is for the provider vault"),
        (7, "must be an object"),
    ],
)
def test_invalid_configuration_reports_all_errors(given: Any, told: str) -> None:
    with pytest.raises(BadRequest, match=told):
        read_config(given)

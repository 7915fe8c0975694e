"""The validation of imported rows, of their stream, and of trust bundles."""

import asyncio
import random
from typing import Any

import pytest

from rostra.server.ca import issue
from rostra.server.federation.imports.protocol import ROW_BYTES_MAX, Quota
from rostra.server.federation.imports.receiver import Batch, Receiver
from rostra.server.federation.imports.validation import validated
from rostra.server.federation.trust.exchange import confirmed
from rostra.server.federation.trust.trust_card import bundle_in, confirmation_in
from rostra.server.node.server_node import ServerNode
from rostra.server.state.engine.rows import MemberRow
from rostra.server.state.federation.link import EXPORTS, LinkRow
from rostra.server.state.federation.site_trust import NodeSiteRootsRow, SiteTrustRow, fingerprint_of
from rostra.wire.errors import BadRequest, TooLarge
from rostra.wire.transport.frames import pack
from tests.support.site_certs import root_named

NODE = {"name": "n1", "id": "", "address": "10.0.0.1", "datacenter": "dc2"}
PEER = LinkRow("shop", grants=(EXPORTS,))
DOMAIN = "11111111-2222-3333-4444-555555555555.consul"


def instance(part: str = "service", topic: str = "web", status: Any = "passing", **fields: Any) -> tuple[Any, ...]:
    service = {"node": "n1", "id": "web", "name": "web", **fields}
    return part, topic, "n1", service["id"], pack((NODE, service, status, False))


def entry(kind: str, **fields: Any) -> tuple[Any, ...]:
    return "chain", "web", kind, "web", pack({"Kind": kind, "Name": "web", **fields})


@pytest.mark.parametrize(
    ("row", "problem"),
    [
        (instance(topic="db"), "not an instance of this service"),
        (instance(topic="consul", name="consul"), "never exported"),
        (instance(kind="connect-proxy"), "not an instance of this service"),
        (instance("connect", kind="connect-proxy", proxy={"destination_service_name": "db"}), "not an instance"),
        (instance("gateways", ""), "not an instance of this service"),
        (instance("kv"), "its kind is unknown"),
        (instance(node="n2"), "another key"),
        (instance(status="fine"), "status is unknown"),
        (instance(port=70000), "between 0 and 65535"),
        (instance(address="unix:///run/socket"), "no IP address or host name"),
        (instance(tagged_addresses={"wan": {"address": "a", "port": "1"}}), "between 0 and 65535"),
        (instance(ports=({"name": 1, "port": 1},)), "named port is malformed"),
        (instance(meta={"key": 1}), "meta"),
        (entry("service-resolver", Redirect={"Datacenter": "dc1"}), "another site"),
        (entry("service-resolver", Failover={"*": {"Targets": ({"Peer": "bank"},)}}), "another site"),
        (entry("service-defaults", ExternalSNI="example.com"), "another site"),
        (entry("service-intentions"), "not imported"),
        (("state", "web", "", "", pack(("db", "imported", True))), "malformed"),
    ],
)
def test_invalid_row_is_skipped_with_a_reason(row: tuple[Any, ...], problem: str) -> None:
    [found] = validated([row])
    assert found.data is None
    assert problem in found.problem


def test_fields_that_are_not_imported_are_dropped() -> None:
    proxy = {"destination_service_name": "web", "config": {"key": "secret"}}
    [found] = validated([instance("connect", kind="connect-proxy", proxy=proxy, socket_path="/secret", newer="secret")])
    assert found.data is not None
    assert b"secret" not in found.data


def test_mutated_rows_never_raise() -> None:
    rng = random.Random(1)
    *place, data = instance(meta={"a": "b"}, tags=("c",))
    skipped = 0
    for _ in range(500):
        mutated = bytearray(data)
        mutated[rng.randrange(len(data))] = rng.randrange(256)
        skipped += bool(validated([(*place, bytes(mutated))])[0].problem)
    assert skipped > 250


async def batch_of(data: bytes, quota: Quota) -> Batch:
    class Stream:
        chunks = iter([data[at : at + 65536] for at in range(0, len(data), 65536)])

        async def next(self) -> bytes | None:
            await asyncio.sleep(0)
            return next(self.chunks, None)

    stream: Any = Stream()
    node = ServerNode(node_id="s1", name="s1", datacenter="dc1", spawn=asyncio.create_task)
    return await Receiver("dc2", stream, node, quota).next_batch()


async def test_exporter_that_ignores_the_quota_is_refused() -> None:
    data = pack(("rows", [instance(id=f"web-{n}") for n in range(3)])) + pack(("end", 0))
    assert len((await batch_of(data, Quota(rows=3))).rows) == 3
    for quota in (Quota(rows=2), Quota(size_bytes=100)):
        with pytest.raises(TooLarge, match="quota"):
            await batch_of(data, quota)


async def test_short_tags_count_towards_the_quota() -> None:
    tags = tuple(map(str, range(16_000)))
    data = b"".join(pack(("rows", [instance(id=f"web-{n}", tags=tags)])) for n in range(63)) + pack(("end", 0))
    assert len(data) < Quota().size_bytes / 4
    with pytest.raises(TooLarge, match="1000000 tags"):
        await batch_of(data, Quota())


@pytest.mark.parametrize(
    "data",
    [
        b"\xc1",
        pack("rows"),
        pack(("end", -1)),
        pack(("drop", b"123")),
        pack(("rows", [("service", "web")])),
        pack(("rows", [("service", "web", "n1", "web", bytes(ROW_BYTES_MAX + 1))])),
        pack(("rows", [[bytes(60_000)] * 100])),
    ],
    ids=range(7),
)
async def test_malformed_stream_is_refused(data: bytes) -> None:
    with pytest.raises(BadRequest):
        await batch_of(data, Quota())


def new_root() -> str:
    return str(issue.create_root(DOMAIN, 1_700_000_000_000, 1)[0]["cert_pem"])


def test_bad_intermediates_are_ignored() -> None:
    valid = new_root()
    card = {"trust_domain": DOMAIN, "roots": (valid,), "your_name": "bank"}
    for given, kept in (((valid, "no PEM", 1), (valid,)), ((valid,) * 21, ()), (valid, ()), (None, ())):
        assert bundle_in(card | {"intermediates": given}, PEER, "dc1") == (DOMAIN, (valid,), "bank", "", kept)


def test_bundle_keeps_its_valid_roots() -> None:
    root = new_root()
    card = {"trust_domain": DOMAIN, "roots": (root, "no PEM", root + root, 1), "your_name": "bank"}
    bundle = bundle_in(card, PEER, "dc1")
    assert bundle[:3] == (DOMAIN, (root,), "bank")
    assert "not one readable CA certificate" in bundle.refusal
    for change in ({"trust_domain": f"a.{DOMAIN}"}, {"your_name": "a.b"}, {"roots": ()}, {"roots": (root,) * 5}):
        assert bundle_in(card | change, PEER, "dc1")[:2] == ("", ())
    assert confirmation_in(card) == {"has_bundle": True, "trusts": (), "waits_for": "its report is malformed"}


@pytest.mark.parametrize("subject", ["x" * 600, "a\ufffe"], ids=["long", "noncharacter"])
def test_root_whose_subject_would_break_envoys_listeners_is_refused(subject: str) -> None:
    good = root_named("Müller & Söhne")
    bundle = bundle_in({"trust_domain": DOMAIN, "roots": (good, root_named(subject)), "your_name": "bank"}, PEER, "dc1")
    assert bundle.roots == (good,)
    assert "its subject" in bundle.refusal


def test_site_confirms_only_the_roots_of_all_its_nodes_and_names_none_to_a_peer() -> None:
    trust = SiteTrustRow("shop", True, DOMAIN, "dc1", ("old", "new"), "bank")
    old, new = map(fingerprint_of, trust.roots)
    members = [MemberRow(name, "", "client", "", "") for name in ("a", "b")]
    members += [members[0]._replace(name="gone", status="left")]
    reports = {"a": NodeSiteRootsRow("a", (old, new)), "b": NodeSiteRootsRow("b", (old,), "web-proxy")}
    trusted, told, named = confirmed(trust, members, reports)
    assert trusted == (old,)
    assert named == "b: web-proxy has not confirmed the root"
    assert "web-proxy" not in told
    assert confirmed(trust, members, reports | {"b": reports["a"]}) == (tuple(sorted((old, new))), "", "")

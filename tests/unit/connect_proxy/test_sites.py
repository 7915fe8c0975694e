"""The built-in proxy and the certificates of other sites, with real handshakes."""

import ssl

import pytest

from rostra.agent.proxies.snapshots.site_access import anchors_of, site_of
from rostra.connect_proxy.snapshot import Rule
from rostra.runtime.tls.anchors import pooled_anchors
from tests.support.mesh.connections import echoes_over_tls
from tests.support.mesh_certs import LeafPair, MeshCA, service_uri
from tests.support.site_certs import (
    ANCHORS,
    FORGED,
    OURS,
    PEER,
    SITES,
    THIRD,
    client_context,
    federated_leaf,
    imitation,
)

ALLOW_PEERS = tuple(Rule("*", "allow", 8, "", "db", peer=name) for name in "pq")


@pytest.fixture
def db(mesh):
    mesh.ca = OURS
    linked = {"sites": SITES, "site_anchors": ANCHORS, "peer_intentions": ALLOW_PEERS, "exported_to": ("p", "q")}
    return mesh.server(mesh.app(), "db", **linked)


def dial(db, context: ssl.SSLContext, session: ssl.SSLSession | None = None) -> ssl.SSLSocket:
    return context.wrap_socket(db.connect("public"), session=session)


def is_admitted(db, pair: LeafPair) -> bool:
    with dial(db, client_context(pair)) as connection:
        return echoes_over_tls(connection)


def test_each_site_is_admitted_with_its_own_root(db):
    for pair in (OURS.leaf("web"), PEER.leaf("web"), THIRD.leaf("web"), federated_leaf("web")):
        assert is_admitted(db, pair)


@pytest.mark.parametrize("uris", FORGED.values(), ids=FORGED)
def test_forged_identity_is_refused(db, uris):
    assert not is_admitted(db, PEER.leaf("web", uris=uris))


def test_session_is_not_resumed_after_its_root_is_withdrawn(db):
    context = client_context(PEER.leaf("web"))
    with dial(db, context) as first:
        assert echoes_over_tls(first)
        session = first.session
    with dial(db, context, session) as second:
        assert echoes_over_tls(second)
        assert second.session_reused
    db.change(site_anchors=pooled_anchors([OURS.cert_pem], {PEER.trust_domain: [MeshCA(PEER.trust_domain).cert_pem]}))
    with dial(db, context, session) as third:
        assert not echoes_over_tls(third)


@pytest.mark.parametrize(
    ("change", "logged"),
    [
        ({"exported_to": ("q",)}, "not exported"),
        ({"sites": (SITES[0], SITES[2])}, "not linked"),
        ({"peer_intentions": (*ALLOW_PEERS, Rule("web", "deny", 9, "", "db", peer="p"))}, "peer:p/web=>db:deny"),
    ],
)
def test_withdrawal_closes_only_that_peers_connections(db, change, logged):
    with (
        dial(db, client_context(PEER.leaf("web"))) as peers,
        dial(db, client_context(THIRD.leaf("web"))) as thirds,
        dial(db, client_context(OURS.leaf("web"))) as ours,
    ):
        assert echoes_over_tls(peers)
        assert echoes_over_tls(thirds)
        assert echoes_over_tls(ours)
        db.change(**change)
        assert echoes_over_tls(peers) is False
        assert echoes_over_tls(thirds) is True
        assert echoes_over_tls(ours) is True
    assert "peer:p/web" in db.log
    assert logged in db.log


@pytest.mark.parametrize(
    ("signer", "named", "is_accepted"),
    [(PEER, PEER, True), (PEER, OURS, False), (PEER, THIRD, False), (OURS, PEER, False), (OURS, OURS, True)],
)
def test_dialled_identity_is_verified_with_its_own_roots_only(mesh, signer, named, is_accepted):
    mesh.ca = OURS
    uri = service_uri("db", named.trust_domain)
    server = mesh.server(mesh.app(), "db", leaf=signer.leaf("db", uris=[uri]))
    upstream = mesh.upstream("db", server.address(), identity=uri)
    client = mesh.proxy("web", upstreams=(upstream,), sites=SITES, site_anchors=ANCHORS)
    with client.connect("upstream:db") as connection:
        assert echoes_over_tls(connection) is is_accepted


@pytest.mark.parametrize("copied", [OURS, THIRD])
def test_peer_that_announces_another_sites_root_does_not_lock_that_site_out(db, copied):
    remote = {PEER.trust_domain: [copied.cert_pem, "not a certificate"], THIRD.trust_domain: [THIRD.cert_pem]}
    db.change(site_anchors=pooled_anchors([OURS.cert_pem], remote))
    assert is_admitted(db, OURS.leaf("web"))
    assert is_admitted(db, THIRD.leaf("web"))


@pytest.mark.slow
@pytest.mark.parametrize("imitated", ["root", "intermediate", "root that is not self-signed"])
@pytest.mark.parametrize(
    "copied",
    [
        {},
        {"key_id": True},
        {"key": True},
        *({"key": True, "key_id": True, "flaw": one} for one in ("expired", "usage")),
    ],
    ids=str,
)
def test_root_that_imitates_a_third_sites_issuer_does_not_lock_that_site_out(db, imitated, copied):
    signer = MeshCA(THIRD.trust_domain, THIRD)
    root, *intermediates = [signer.cert_pem] if "self-signed" in imitated else [THIRD.cert_pem, signer.cert_pem]
    forged = imitation(root if imitated == "root" else signer.cert_pem, **copied)
    rows = [
        ("p", True, PEER.trust_domain, "dc1", [forged, PEER.cert_pem], "us"),
        ("q", True, THIRD.trust_domain, "dc1", [root], "us", intermediates),
    ]
    for order in (rows, rows[::-1]):
        db.change(site_anchors=anchors_of((OURS.cert_pem,), tuple(map(site_of, order))))
        assert is_admitted(db, signer.leaf("web"))
        assert is_admitted(db, PEER.leaf("web"))
        assert not is_admitted(db, PEER.leaf("web", uris=[service_uri("web", THIRD.trust_domain)]))

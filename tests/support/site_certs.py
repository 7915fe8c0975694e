"""The mesh CAs of this site and of three linked ones, and the certificates that a dishonest peer could sign."""

import datetime as dt
import ssl

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from rostra.connect_proxy.snapshot import Leaf, Site
from rostra.connect_proxy.tls import tls_context
from rostra.runtime.tls.anchors import pooled_anchors
from tests.support.mesh_certs import LeafPair, MeshCA, service_uri

OURS, PEER, THIRD, FEDERATED = (MeshCA(f"{name}.consul") for name in ("ours", "peer", "third", "federated"))
SITES = (
    Site("dc2", FEDERATED.trust_domain, "dc2", False, (FEDERATED.cert_pem,)),
    Site("p", PEER.trust_domain, "dc1", True, (PEER.cert_pem,)),
    Site("q", THIRD.trust_domain, "dc1", True, (THIRD.cert_pem,)),
)
ANCHORS = pooled_anchors([OURS.cert_pem], {site.trust_domain: site.roots for site in SITES})

_OUR_WEB = service_uri("web", OURS.trust_domain)
_THEIR_WEB = service_uri("web", PEER.trust_domain)
#: The URIs of certificates that are signed by the root of `PEER`, and that every proxy must refuse.
FORGED = {
    "our trust domain": [_OUR_WEB],
    "a third site's trust domain": [service_uri("web", THIRD.trust_domain)],
    "a federated trust domain": [service_uri("web", FEDERATED.trust_domain, "dc2")],
    "an unknown trust domain": [service_uri("web", "unknown.consul")],
    "its own URI before ours": [_THEIR_WEB, _OUR_WEB],
    "our URI before its own": [_OUR_WEB, _THEIR_WEB],
    "its trust domain after an at sign": [service_uri("web", OURS.trust_domain, f"x@{PEER.trust_domain}")],
    "another datacenter": [service_uri("web", PEER.trust_domain, "dc2")],
    "another namespace": [_THEIR_WEB.replace("/ns/default/", "/ns/other/")],
}


def root_named(subject: str, issuer: str = "") -> str:
    """Return a CA certificate with these organization names."""
    key = ec.generate_private_key(ec.SECP256R1())
    start = dt.datetime(2020, 1, 1, tzinfo=dt.UTC)
    names = (
        x509.Name([x509.NameAttribute(x509.NameOID.ORGANIZATION_NAME, name)]) for name in (issuer or subject, subject)
    )
    builder = x509.CertificateBuilder(*names, key.public_key(), 1, start, start.replace(year=2120))
    root = builder.add_extension(x509.BasicConstraints(True, None), critical=True).sign(key, hashes.SHA256())
    return root.public_bytes(serialization.Encoding.PEM).decode()


def imitation(original_pem: str, *, key: bool = False, key_id: bool = False, flaw: str = "") -> str:
    """Return a CA certificate with the subject of another, and optionally with its key and key identifier."""
    original = x509.load_pem_x509_certificate(original_pem.encode())
    signer = ec.generate_private_key(ec.SECP256R1())
    start = dt.datetime(2020, 1, 1, tzinfo=dt.UTC)
    end = start.replace(year=2021 if flaw == "expired" else 2120)
    public = (original if key else signer).public_key()
    builder = x509.CertificateBuilder(original.subject, original.subject, public, 1, start, end)
    builder = builder.add_extension(x509.BasicConstraints(True, 0), critical=True)
    if key_id:
        identifier = original.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
        builder = builder.add_extension(identifier, critical=False)
    if flaw == "usage":
        builder = builder.add_extension(x509.ExtendedKeyUsage([x509.OID_CODE_SIGNING]), critical=False)
    return builder.sign(signer, hashes.SHA256()).public_bytes(serialization.Encoding.PEM).decode()


def federated_leaf(service: str) -> LeafPair:
    return FEDERATED.leaf(service, uris=[service_uri(service, FEDERATED.trust_domain, "dc2")])


def client_context(pair: LeafPair) -> ssl.SSLContext:
    """Return the context of a client that presents this certificate to a server of this site."""
    return tls_context(ssl.PROTOCOL_TLS_CLIENT, Leaf(pair.cert_pem, pair.key_pem), (OURS.cert_pem,))

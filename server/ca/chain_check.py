"""Tests a root and its intermediate before the mesh uses them, with an in-memory TLS handshake like that of two
proxies.

A handshake finds problems that parsing misses, such as constraints on names, key usage and path length. The functions
here block.
"""

import ssl
from contextlib import suppress

from cryptography import x509

from rostra.acl.identity import ServiceIdentity
from rostra.runtime.parsing.inputs import in_memory
from rostra.runtime.parsing.pem import as_pem, in_chain_order
from rostra.runtime.tls.csr import create_csr
from rostra.runtime.tls.enrolment_ca import pem
from rostra.server.ca import issue
from rostra.server.ca.rotation import lives
from rostra.server.state.engine.rows import RootRow
from rostra.wire.errors import BadRequest

CHAIN_MAX = 5
CHAIN_CHARS_MAX = 16 << 10


def verified_root(
    chain_pem: str, key_pem: str, trust_domain: str, now_ms: int, leaf_ttl_s: int, *, is_complete: bool = False
) -> RootRow:
    """Test a certificate chain with a trial handshake, and return the RootRow for it. Raises BadRequest.

    The chain leads from the CA whose private key is `key_pem` to a self-signed root, in any order. If the caller knows
    that it `is_complete`, its last CA becomes the root even if it is a subordinate CA.
    """
    chain = _read(chain_pem)
    if not issue.is_key_of(key_pem, pem(chain[0])):
        raise BadRequest(
            f"the chain begins with {chain[0].subject.rfc4514_string()}, which does not match the request:"
            " give the certificate that was issued for the latest request, and only its issuers"
        )
    if not is_complete and (len(chain) < 2 or chain[-1].issuer != chain[-1].subject):
        raise BadRequest(f"the chain ends before its root: add the certificate of {chain[-1].issuer.rfc4514_string()}")
    try:
        root = issue.root_row(chain, trust_domain)
    except Exception:  # extensions and keys are parsed only now, with a dozen types of errors
        raise BadRequest("the chain cannot be read, or its root has neither an EC nor an RSA key") from None
    for life in lives(root):
        if life.ends_ms < now_ms + leaf_ttl_s * 1000:
            raise BadRequest(
                f"the {life.what} would expire before a leaf certificate signed now: it needs a longer lifetime"
            )
    _shake_hands(root, key_pem, "", root.cert_pem, now_ms)
    return root


def verified_cross(cross_pem: str, root: RootRow, key_pem: str, present: RootRow, now_ms: int) -> str:
    """Test a cross-signed certificate with trial handshakes, and return its PEM. Raises BadRequest.

    `root` is the new root, and `present` is the currently active root. A leaf of the new root presents `cross_pem` in
    its chain. Three peers must accept that leaf: one that trusts only the active root, one that trusts only the new
    root, and one that trusts both.
    """
    cross_pem = "".join(map(pem, _read(cross_pem)))
    for trusted in (present.cert_pem, root.cert_pem, present.cert_pem + root.cert_pem):
        _shake_hands(root, key_pem, cross_pem, trusted, now_ms)
    return cross_pem


def chain_problem(root: RootRow, key_pem: str, now_ms: int) -> str:
    """Return why proxies would refuse the leaves that a stored root signs with this key, or ""."""
    if not issue.is_key_of(key_pem, issue.signer_of(root)):
        return "the stored signing key does not match its certificate"
    try:
        _shake_hands(root, key_pem, "", root.cert_pem, now_ms)
    except BadRequest as error:
        return error.message
    return ""


def _read(chain_pem: str) -> list[x509.Certificate]:
    with suppress(ValueError, x509.InvalidVersion):
        chain = in_chain_order(x509.load_pem_x509_certificates(as_pem(chain_pem.encode()).encode()))
        if len(chain) <= CHAIN_MAX and sum(len(pem(one)) for one in chain) <= CHAIN_CHARS_MAX:
            return chain
    raise BadRequest(f"expected a chain of up to {CHAIN_MAX} certificates in PEM format")


def _shake_hands(root: RootRow, key_pem: str, cross_pem: str, trusted_pem: str, now_ms: int) -> None:
    uri = ServiceIdentity(root.trust_domain, "trial", "trial").uri
    leaf_key_pem, csr_pem = create_csr(uri)
    leaf = issue.sign_leaf(root, key_pem, csr_pem, uri=uri, now_ms=now_ms, serial=1, ttl_s=600)
    shown = "".join((leaf.cert_pem, *root.intermediates_pem, cross_pem, leaf_key_pem))
    there = ssl.MemoryBIO()
    back = ssl.MemoryBIO()
    try:
        client = _context(ssl.PROTOCOL_TLS_CLIENT, shown, trusted_pem).wrap_bio(back, there)
        server = _context(ssl.PROTOCOL_TLS_SERVER, shown, trusted_pem).wrap_bio(there, back, server_side=True)
        for side in (client, server, client):
            with suppress(ssl.SSLWantReadError):
                side.do_handshake()
        server.do_handshake()
    except ssl.SSLError as error:
        why = getattr(error, "verify_message", None) or error.reason
        raise BadRequest(f"proxies would refuse leaves of this chain: {why}") from None


def _context(protocol: int, shown_pem: str, trusted_pem: str) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_REQUIRED
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # as in the proxies
    context.load_verify_locations(cadata=trusted_pem)
    with in_memory(shown_pem) as path:  # ssl reads keys from files only
        context.load_cert_chain(path)
    return context

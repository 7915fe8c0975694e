"""The mesh CA issues no leaf that its own chain rejects, and leaves out no name that the chain permits."""

import ssl
import time
from contextlib import suppress

from cryptography import x509
from hypothesis import given, settings
from hypothesis import strategies as st

from rostra.acl.identity import ServiceIdentity
from rostra.runtime.parsing.inputs import in_memory
from rostra.runtime.tls.csr import create_csr
from rostra.server.ca import issue
from rostra.wire.values.address import is_address
from tests.support.company_ca import authority, constraints, leaf

URI = ServiceIdentity("trust.consul", "dc1", "edge").uri
DOMAINS = ("consul", ".consul", "ingress.consul", "example.test", ".example.test", "shop.example.test", "ample.test")
SUBTREES = st.lists(st.sampled_from((*DOMAINS, "127.0.0.0/8", "10.0.0.0/8", "::/0")), max_size=3, unique=True)
NAMES = (
    "*.ingress.consul",
    "Shop.example.test",
    "example.test",
    "a.shop.example.test",
    "localhost",
    "127.0.0.1",
    "::1",
)


def is_accepted(leaf_pem, key_pem, issuing, root):
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    with in_memory(leaf_pem + issuing.pem + key_pem) as path:
        server.load_cert_chain(path)
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    client.check_hostname = False
    client.load_verify_locations(cadata=root.pem)
    there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
    caller = client.wrap_bio(back, there)
    for side in (caller, server.wrap_bio(there, back, server_side=True)):
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    with suppress(ssl.SSLCertVerificationError):
        caller.do_handshake()
        return True
    return False


@settings(max_examples=40)
@given(SUBTREES, SUBTREES, st.booleans(), st.lists(st.sampled_from(NAMES), max_size=3, unique=True))
def test_leaf_has_the_names_that_openssl_accepts(permitted, excluded, is_on_root, names):
    limits = [constraints(permitted, excluded)] if permitted or excluded else []
    root = authority("root", None, *limits * is_on_root)
    issuing = authority("issuing", root, *limits * (not is_on_root))
    row = issue.root_row([issuing.certificate, root.certificate], "trust.consul")
    key_pem, csr_pem = create_csr(URI)
    hosts = [*(n for n in names if not is_address(n)), "10.0.0.1"]  # a gateway's host is a DNS name, in any form
    wanted = {"hosts": hosts, "addresses": [n for n in names if is_address(n)]}

    issued = issue.sign_leaf(row, issuing.key_pem, csr_pem, uri=URI, now_ms=int(time.time() * 1000), serial=1, **wanted)

    assert is_accepted(issued.cert_pem, key_pem, issuing, root)
    extensions = x509.load_pem_x509_certificate(issued.cert_pem.encode()).extensions
    kept = {str(one.value) for one in extensions.get_extension_for_class(x509.SubjectAlternativeName).value}
    for name in names:
        alone = leaf(issuing, name)
        assert (name in kept) == is_accepted(alone.pem, alone.key_pem, issuing, root), name

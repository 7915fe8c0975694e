"""Tells clients from servers by their node certificates, for a node that does not know the servers' keys yet.

The cluster CA writes a node's role into the certificate's organizational unit. The role "client" proves nothing,
because a server can still have such a certificate from an early release. So clients get the role `CLIENT_ONLY`, and a
server replaces the certificate that it got before it was admitted.
"""

import ssl
from pathlib import Path
from typing import Any

from rostra.runtime.tls.peer import peer_key_hash

CLIENT_ONLY = "client-only"


def server_key_hash(ssl_object: ssl.SSLObject) -> str:
    """Return the key hash of a peer that was dialed as a server. Raises ValueError if it is a client."""
    certificate: dict[str, Any] = ssl_object.getpeercert() or {}
    subject = dict(pair for part in certificate.get("subject", ()) for pair in part)
    if subject.get("organizationalUnitName") == CLIENT_ONLY:
        raise ValueError(
            f"node {subject.get('commonName')!r} responds at this address, but has the certificate of a client:"
            " unless it is just joining as a server, check retry_join and that node"
        )
    return peer_key_hash(ssl_object)


def is_client_only(certificate_path: Path) -> bool:
    """Return whether other nodes refuse this certificate as a server's."""
    from cryptography import x509

    subject = x509.load_pem_x509_certificate(certificate_path.read_bytes()).subject
    return x509.NameAttribute(x509.NameOID.ORGANIZATIONAL_UNIT_NAME, CLIENT_ONLY) in subject

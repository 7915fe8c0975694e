"""TLS contexts for connections to health check targets, external providers, telemetry collectors and the HTTPS API.

Certificates are verified by the rules of Go's client, which Consul uses, and not by the defaults of the running Python,
which changed in 3.13. Pass a context from here to every library that would otherwise create its own. Connections
between nodes (`runtime/tls/contexts.py`) and between proxies (`connect_proxy/tls.py`) have their own contexts.
"""

import re
import ssl
from contextlib import suppress

from rostra.runtime.parsing.inputs import in_memory

_CERTIFICATE = re.compile(r"-----BEGIN CERTIFICATE-----[^-]+-----END CERTIFICATE-----")
_CRL = re.compile(r"-----BEGIN X509 CRL-----[^-]+-----END X509 CRL-----")


def client_context(*, ca_file: str = "", ca_path: str = "", ca_pem: str = "", verify: bool = True) -> ssl.SSLContext:
    """Return a context that trusts the given CAs, or the system's if none is given.

    Loading the system's CAs takes tens of milliseconds, so do not call this on an event loop.
    Raises OSError (which includes ssl.SSLError) if the CAs cannot be loaded.
    """
    context = ssl.create_default_context(cafile=ca_file or None, capath=ca_path or None, cadata=ca_pem or None)
    # Strict mode, the default from Python 3.13, rejects a CA without a key usage, as `openssl req -x509` makes it.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    # Every trusted certificate is a trust anchor, even an intermediate. Python before 3.13 requires a root.
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    if not verify:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    return context


def context_from_pems(ca_pem: str, client_pem: str) -> ssl.SSLContext:
    """Return a context with an optional client certificate and its key. Blocks. Raises OSError or ValueError."""
    context = client_context(ca_pem=ca_pem)
    if client_pem:
        with in_memory(client_pem) as path:
            context.load_cert_chain(path, password="")
    return context


def without_revoked_roots(bundle: str) -> str:
    """Remove each root that a CRL in the bundle revokes with the root's own key. OpenSSL 3.6 would still trust it."""
    crl_pems = _CRL.findall(bundle)
    if not crl_pems:
        return bundle
    return _CERTIFICATE.sub(lambda found: "" if _revokes_itself(found[0], crl_pems) else found[0], bundle)


def _revokes_itself(certificate_pem: str, crl_pems: list[str]) -> bool:
    from cryptography import x509
    from cryptography.exceptions import UnsupportedAlgorithm

    for crl_pem in crl_pems:
        # What cannot be parsed here is left to OpenSSL.
        with suppress(TypeError, ValueError, UnsupportedAlgorithm, x509.InvalidVersion):
            certificate = x509.load_pem_x509_certificate(certificate_pem.encode())
            crl = x509.load_pem_x509_crl(crl_pem.encode())
            is_listed = crl.get_revoked_certificate_by_serial_number(certificate.serial_number) is not None
            is_own_crl = crl.issuer == certificate.issuer == certificate.subject
            if is_listed and is_own_crl and crl.is_signature_valid(certificate.public_key()):  # type: ignore[arg-type]
                return True
    return False


def describe(error: ssl.SSLError) -> str:
    """Describe a failed handshake in one line, with the reason if the certificate was rejected."""
    kind = getattr(error, "reason", None) or str(error)
    reason = getattr(error, "verify_message", None)
    return f"{kind}: {reason}" if reason else kind

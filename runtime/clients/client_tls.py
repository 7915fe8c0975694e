"""TLS contexts for connections to health check targets, external providers, telemetry collectors and the HTTPS API.

A context accepts the servers that Go's client accepts, which Consul uses; docs/reference/tls-clients.md lists the
exceptions. Pass a context from here to every library that would otherwise create its own. Connections between nodes
(`runtime/tls/contexts.py`) and between proxies (`connect_proxy/tls.py`) have their own contexts.

A client that is given no CA trusts the host's: a bundle and the hashed files of some directories. `SSL_CERT_FILE`
replaces the bundle, and `SSL_CERT_DIR` the directories. OpenSSL's defaults do not find the host's CAs if Python has its
own copy of OpenSSL, as in a release of Rostra or from conda.
"""

import os
import re
import ssl
from contextlib import suppress

from rostra.runtime.clients.host_names import ClientContext
from rostra.runtime.parsing.inputs import in_memory
from rostra.runtime.parsing.pem import CERTIFICATE
from rostra.wire.values.ciphers import TO_OUTSIDE

#: The CA bundles of Debian, RHEL and SUSE. The last is for other distributions, whose own Python knows the path.
HOST_BUNDLES = (
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "/etc/ssl/ca-bundle.pem",
    ssl.get_default_verify_paths().openssl_cafile,
)
HOST_DIRECTORIES = ("/etc/ssl/certs", "/etc/pki/tls/certs")
#: Go's suites, and then Python's others. Security level 1 permits RSA keys of 1024 bits, as Go does, but not SHA-1 in
#: a certificate's signature.
_SUITES = ":".join(("@SECLEVEL=1", *TO_OUTSIDE, "ECDHE+AES:DHE+AES:!aNULL:!aDSS:!AESCCM:!DHE+SHA1"))
_HASHED_NAME = re.compile(r"[0-9a-f]{8}\.\d+")
_CRL = re.compile(r"-----BEGIN X509 CRL-----[^-]+-----END X509 CRL-----")


def client_context(*, ca_file: str = "", ca_pem: str = "", verify: bool = True) -> ClientContext:
    """Return a context that trusts the given CAs, or the host's if none is given.

    Loading the host's CAs takes tens of milliseconds, so do not call this on an event loop.
    Raises OSError (which includes ssl.SSLError) if the given CAs cannot be loaded.
    """
    context = ClientContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False  # the class does that
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.set_ciphers(_SUITES)
    context.options |= ssl.OP_LEGACY_SERVER_CONNECT  # to a server without RFC 5746, which still cannot renegotiate
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # a listed intermediate is a trust anchor
    if not verify:
        context.verify_mode = ssl.CERT_NONE
    elif ca_file or ca_pem:
        context.load_verify_locations(ca_file or None, cadata=ca_pem or None)
    else:
        context.load_verify_locations(capath=":".join(_host_directories()))
        with suppress(OSError):  # the handshake then reports an unknown CA
            context.load_verify_locations(_host_file())
    return context


def context_from_pems(ca_pem: str, client_pem: str) -> ssl.SSLContext:
    """Return a context with an optional client certificate and its key. Blocks. Raises OSError or ValueError."""
    context = client_context(ca_pem=ca_pem)
    if client_pem:
        with in_memory(client_pem) as path:
            context.load_cert_chain(path, password="")
    return context


def host_bundle() -> str:
    """Return the path of the host's CA bundle, for Envoy, which takes no directory and needs a file that exists."""
    return next(filter(os.path.isfile, (_host_file(), *HOST_BUNDLES)), HOST_BUNDLES[0])


def host_certificates() -> str:
    """Return the PEM of all the host's CAs, for a library that takes one file and no context. Blocks."""
    paths = [_host_file()]
    for directory in _host_directories():
        with suppress(OSError):
            paths += [os.path.join(directory, name) for name in os.listdir(directory) if _HASHED_NAME.fullmatch(name)]
    found = []
    for path in paths:
        with suppress(OSError), open(path, encoding="ascii", errors="ignore") as file:
            found += CERTIFICATE.findall(file.read())
    return "\n".join(dict.fromkeys(found))


def _host_file() -> str:
    return os.environ.get("SSL_CERT_FILE") or next(filter(os.path.isfile, HOST_BUNDLES), HOST_BUNDLES[0])


def _host_directories() -> list[str]:
    return [*filter(None, os.environ.get("SSL_CERT_DIR", "").split(":"))] or [*HOST_DIRECTORIES]


def without_revoked_roots(bundle: str) -> str:
    """Remove each root that a CRL in the bundle revokes with the root's own key. OpenSSL 3.6 would still trust it."""
    crl_pems = _CRL.findall(bundle)
    if not crl_pems:
        return bundle
    return CERTIFICATE.sub(lambda found: "" if _revokes_itself(found[0], crl_pems) else found[0], bundle)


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

"""The TLS settings and contexts of listeners for clients: the HTTPS port and the gRPC port."""

import os
import ssl
import stat
from datetime import datetime
from typing import NamedTuple

from rostra.runtime.clients.key_pairs import load_key_pair
from rostra.runtime.parsing.pem import CERTIFICATE, files_below, read_pem
from rostra.runtime.tls.contexts import DelegatingContext, Identity, Reloading

#: The TLS 1.2 suites that both Consul knows and Python allows by default, by IANA name.
_CIPHER_SUITES = {
    f"TLS_ECDHE_{key}_WITH_{iana}": f"ECDHE-{key}-{openssl}"
    for key in ("ECDSA", "RSA")
    for iana, openssl in (
        ("AES_128_GCM_SHA256", "AES128-GCM-SHA256"),
        ("AES_256_GCM_SHA384", "AES256-GCM-SHA384"),
        ("AES_128_CBC_SHA256", "AES128-SHA256"),
        ("CHACHA20_POLY1305", "CHACHA20-POLY1305"),
        ("CHACHA20_POLY1305_SHA256", "CHACHA20-POLY1305"),
    )
}


def min_tls_version(wanted: str) -> ssl.TLSVersion:
    """Parse `tls_min_version`, in Consul's current or older spelling. The result is never below TLS 1.2."""
    return ssl.TLSVersion.TLSv1_3 if wanted in ("TLSv1_3", "tls13") else ssl.TLSVersion.TLSv1_2


def cipher_suites(names: str) -> dict[str, str]:
    """Map each IANA name in a comma-separated list to OpenSSL's name, or to "" if the suite is unknown or weak."""
    return {name: _CIPHER_SUITES.get(name, "") for name in map(str.strip, names.split(",")) if name}


class HttpsFiles(NamedTuple):
    """The TLS settings of a listener for clients.

    If `verify` is set, clients must present a certificate that a CA in the file `ca` has issued. If `ca` is empty, the
    CAs come from the directory `ca_path`. `ciphers` is a comma-separated list of IANA cipher suite names, which can
    only narrow what Python allows.
    """

    cert: str
    key: str
    ca: str = ""
    verify: bool = False
    ca_path: str = ""
    ciphers: str = ""

    def context(self, now: datetime | None, oldest: ssl.TLSVersion = ssl.TLSVersion.TLSv1_2) -> ssl.SSLContext:
        """Build the context. Raises ValueError if a file is unusable, or the certificate has expired by `now`."""
        if expired := self.expiry(now):
            raise ValueError(expired)
        _read_pem(self.key)
        context = self.without_certificate(oldest, self.anchors())
        load_key_pair(context, self.cert, self.key)
        return context

    def expiry(self, now: datetime | None) -> str:
        """Return an error message if the certificate has expired by `now`, else "". Raises ValueError if it is
        unreadable.
        """
        from cryptography import x509

        pem = _read_pem(self.cert)
        try:
            ends = x509.load_pem_x509_certificate(pem.encode()).not_valid_after_utc
        except ValueError:
            raise ValueError(f"{self.cert}: it has no certificate as PEM, DER or PKCS #7") from None
        is_over = now is not None and ends < now
        return f"{self.cert}: the certificate has expired on {ends:%Y-%m-%d %H:%M} UTC" if is_over else ""

    def ca_files(self) -> list[str]:
        """List the files with the CAs of clients. Raises ValueError for a `ca_path` that is unreadable or empty."""
        if self.ca or not (self.ca_path and self.verify):
            return [self.ca] if self.ca else []
        files = files_below(self.ca_path)
        if not files:
            raise ValueError(f"{self.ca_path}: it has no CA certificates")
        return files

    def anchors(self) -> str:
        """Return the CA certificates that verify clients, as PEM. Raises ValueError, naming the file, if one is
        unusable.
        """
        found = []
        for path in self.ca_files():
            text = "\n".join(CERTIFICATE.findall(_read_pem(path)))
            try:
                ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_verify_locations(cadata=text)
            except ssl.SSLError, ValueError:
                raise ValueError(f"{path}: it has no certificates as PEM, DER or PKCS #7") from None
            found.append(text)
        return "\n".join(found)

    def without_certificate(self, oldest: ssl.TLSVersion, anchors_pem: str) -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = oldest
        if suites := cipher_suites(self.ciphers):
            if usable := ":".join(filter(None, suites.values())):
                context.set_ciphers(f"@SECLEVEL=2:{usable}")
            else:
                context.minimum_version = ssl.TLSVersion.TLSv1_3
        if anchors_pem:
            context.load_verify_locations(cadata=anchors_pem)
        if self.ca or self.ca_path:
            context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # as in Go, a listed intermediate is an anchor
        if self.verify:
            context.verify_mode = ssl.CERT_REQUIRED
        return context


def _read_pem(path: str) -> str:
    """Read a PEM file. Raises ValueError if it is unreadable or world-writable."""
    try:
        mode = os.stat(path).st_mode
    except OSError as e:
        raise ValueError(f"{path}: {e.strerror}") from None
    if not stat.S_ISREG(mode):
        raise ValueError(f"{path}: it is not a regular file")
    if mode & 0o002:
        raise ValueError(f"{path}: other users of this host can change it")
    return read_pem(path)


def own_https_context(
    identity: Identity, *, verify: bool, oldest: ssl.TLSVersion, files: HttpsFiles | None = None
) -> ssl.SSLContext:
    """Return an HTTPS context that presents the node's own certificate, for clients that trust the cluster CA.

    If `verify` is set, clients must present a certificate too. It must be issued by a CA that `files` names, or by the
    cluster CA if `files` names no CA. Raises ValueError if a file is unusable.
    """
    settings = (files or HttpsFiles("", ""))._replace(verify=verify)
    anchors_pem = settings.anchors() if verify else ""

    def make(protocol: int, identity: Identity) -> ssl.SSLContext:
        context = settings.without_certificate(oldest, anchors_pem or identity.anchors_pem)
        context.load_cert_chain(identity.cert_path, identity.key_path)
        return context

    return Reloading(ssl.PROTOCOL_TLS_SERVER, identity, make)


class HttpsContext(DelegatingContext):
    """The TLS context of an HTTPS listener. After a configuration reload, `follow` switches it to new settings."""

    def __new__(cls, first: ssl.SSLContext) -> HttpsContext:
        self = super().__new__(cls, ssl.PROTOCOL_TLS_SERVER)
        self._current = first
        return self

    def __init__(self, first: ssl.SSLContext) -> None:
        pass

    def follow(self, newer: ssl.SSLContext) -> None:
        self._current = newer

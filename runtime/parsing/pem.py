"""Read certificates and keys in the forms in which CAs deliver them: PEM, DER and PKCS #7. Callers always get PEM.

`cryptography` is imported only for the other forms, so that the CLI and the built-in proxy start fast and stay small.
"""

import binascii
import os
import re
import warnings
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress

from rostra.runtime.parsing.inputs import InputError, decode_lossily, in_memory, read_bytes

TYPE_CHECKING = False
if TYPE_CHECKING:
    from cryptography import x509

#: A bundle of all public CAs has about 220 KiB.
PEM_BYTES_MAX = 4 << 20
CA_FILES_MAX = 1000
CERTIFICATE = re.compile(r"-----BEGIN CERTIFICATE-----[A-Za-z0-9+/=\s]++-----END CERTIFICATE-----", re.ASCII)
#: Microsoft's CA gives PKCS #7 the label CERTIFICATE, so only the content identifies it.
_MAY_BE_PKCS7 = re.compile(r"-----BEGIN (CERTIFICATE|PKCS7|CMS)-----([A-Za-z0-9+/=\s]++)-----END \1-----", re.ASCII)
#: The object identifier of SignedData, which follows the length of a PKCS #7 structure.
_SIGNED_DATA = bytes.fromhex("06092a864886f70d010702")


def read_pem(name: str) -> str:
    """Return the certificates or the key in a file, as `as_pem` does. Raises InputError if it cannot be read."""
    return as_pem(read_bytes(name, PEM_BYTES_MAX))


def as_pem(data: bytes) -> str:
    """Return a file's certificates or key as PEM. What cannot be converted stays, and fails when it is loaded.

    Tools write comments around the PEM blocks in any encoding, so characters other than ASCII are dropped.
    """
    text = decode_lossily(data).encode("ascii", "ignore").decode()
    if "-----BEGIN" in text:
        return _MAY_BE_PKCS7.sub(_unpacked, text)
    return _from_der(data) or text


@contextmanager
def pem_path(name: str) -> Iterator[str]:
    """Read a file like `read_pem`, and yield the path of an in-memory file with the result.

    A path is needed because the `ssl` module reads keys only from files.
    """
    with in_memory(read_pem(name)) as path:
        yield path


def files_below(directory: str) -> list[str]:
    """List the files of a directory of CAs, at any depth, without hidden ones. Raises InputError."""

    def fail(error: OSError) -> None:
        raise InputError(error.filename, error.strerror or str(error))

    files: list[str] = []
    for parent, below, names in os.walk(directory, onerror=fail):
        below[:] = [name for name in below if not name.startswith(".")]  # Kubernetes keeps copies in `..data`
        files += [os.path.join(parent, name) for name in sorted(names) if not name.startswith(".")]
        if len(files) > CA_FILES_MAX:
            raise InputError(directory, f"it has more than {CA_FILES_MAX} files")
    return files


def read_ca_directory(directory: str) -> str:
    """Return the certificates of all files below a directory. Raises InputError if it has none.

    A client skips the files that have none, such as CRLs and keys, and those that it may not read.
    """
    found = []
    for path in filter(os.path.isfile, files_below(directory)):
        with suppress(InputError):
            found += CERTIFICATE.findall(read_pem(path))
    if not found:
        raise InputError(directory, "it has no readable CA certificates")
    return "\n".join(dict.fromkeys(found))


def in_chain_order(certificates: Iterable[x509.Certificate]) -> list[x509.Certificate]:
    """Return each certificate once, before its issuer. Certificates that are not related keep their order."""
    rest = list(dict.fromkeys(certificates))
    ordered = []
    while rest:
        issuers = {one.issuer for one in rest if one.issuer != one.subject}
        lowest = next((one for one in rest if one.subject not in issuers), rest[0])
        ordered.append(lowest)
        rest.remove(lowest)
    return ordered


def _unpacked(block: re.Match[str]) -> str:
    with suppress(binascii.Error):
        der = binascii.a2b_base64(block[2])
        if _SIGNED_DATA in der[:20]:
            return _from_der(der).rstrip() or block[0]
    return block[0]


def _from_der(data: bytes) -> str:
    """Return a certificate, the certificates of a PKCS #7 structure or an unencrypted key as PEM, or ""."""
    from cryptography import x509
    from cryptography.exceptions import UnsupportedAlgorithm
    from cryptography.hazmat.primitives import serialization
    from cryptography.hazmat.primitives.serialization.pkcs7 import load_der_pkcs7_certificates

    pem = serialization.Encoding.PEM
    unusable = (ValueError, TypeError, UnsupportedAlgorithm, x509.InvalidVersion)
    with suppress(*unusable):
        return x509.load_der_x509_certificate(data).public_bytes(pem).decode()
    # OpenSSL and Windows do not sort the certificates as DER demands. cryptography accepts that, with a warning.
    warnings.filterwarnings("ignore", "PKCS#7 certificates could not be parsed as DER")
    with suppress(*unusable):
        bundle = load_der_pkcs7_certificates(data)  # a set, without an order
        return b"".join(one.public_bytes(pem) for one in in_chain_order(bundle)).decode()
    with suppress(*unusable):
        key = serialization.load_der_private_key(data, None)
        return key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()).decode()
    return ""

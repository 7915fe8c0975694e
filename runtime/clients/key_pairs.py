"""Load a certificate and its private key into a TLS context, and say which of the two is at fault."""

import ssl

from rostra.runtime.parsing.inputs import InputError, in_memory
from rostra.runtime.parsing.pem import CERTIFICATE, read_pem

#: OpenSSL's reasons for a key of another certificate. The last is for a key of another type.
_OF_ANOTHER_KEY = ("KEY_VALUES_MISMATCH", "KEY_TYPE_MISMATCH", "NO_CERTIFICATE_ASSIGNED")
_OF_WEAK_CERTIFICATES = {
    "EE_KEY_TOO_SMALL": "the certificate's key is too short: request a certificate for an RSA key of 2048 bits or more",
    "CA_KEY_TOO_SMALL": "a CA in this chain has too short a key: request a certificate from a CA with a longer one",
    "CA_MD_TOO_WEAK": "a certificate is signed with SHA-1 or MD5: request one that is signed with SHA-256",
}


def load_key_pair(context: ssl.SSLContext, cert_file: str, key_file: str, password: str | None = "") -> None:
    """Make `context` present a certificate. Raises InputError.

    With `password=None`, OpenSSL asks at the terminal for the password of an encrypted key.
    """
    chain = read_pem(cert_file)
    key = chain if key_file == cert_file else read_pem(key_file)
    try:
        with in_memory(chain) as chain_path, in_memory(key) as key_path:
            context.load_cert_chain(chain_path, key_path, password)
    except OSError as error:
        reason = getattr(error, "reason", None)
        if reason in _OF_WEAK_CERTIFICATES:
            raise InputError(cert_file, _OF_WEAK_CERTIFICATES[reason]) from None
        if reason in _OF_ANOTHER_KEY:
            raise InputError(key_file, f"it is not the key of the certificate {cert_file}") from None
        if not CERTIFICATE.search(chain):
            raise InputError(cert_file, "it has no certificate as PEM, DER or PKCS #7") from None
        if "ENCRYPTED" in key:
            raise InputError(key_file, "the key is encrypted: decrypt it with `openssl pkey`") from None
        if "PRIVATE KEY-----" not in key:
            raise InputError(key_file, "it has no private key as PEM or DER") from None
        raise InputError(key_file, f"the key or the certificate {cert_file} is damaged") from None

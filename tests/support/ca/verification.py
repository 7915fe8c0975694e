"""Verifies a leaf certificate against a trust bundle."""

import datetime

from cryptography import x509
from cryptography.x509.verification import Criticality, ExtensionPolicy, PolicyBuilder, Store, VerificationError


def is_good(chain_pem: str, roots_pem: str, at_ms: int) -> bool:
    leaf, *rest = x509.load_pem_x509_certificates(chain_pem.encode())
    anything = ExtensionPolicy.permit_all()
    of_a_ca = anything.require_present(x509.BasicConstraints, Criticality.AGNOSTIC, None)
    policy = PolicyBuilder().store(Store(x509.load_pem_x509_certificates(roots_pem.encode())))
    policy = policy.time(datetime.datetime.fromtimestamp(at_ms / 1000, datetime.UTC))
    try:
        policy.extension_policies(ca_policy=of_a_ca, ee_policy=anything).build_client_verifier().verify(leaf, rest)
    except VerificationError:
        return False
    return True

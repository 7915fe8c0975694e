"""Decide whether the name constraints of a chain of CAs (RFC 5280, 4.2.1.10) permit a DNS name or an IP address."""

import functools
from ipaddress import IPv4Network, IPv6Network, ip_address

from cryptography import x509


def violation(name: str, chain_pems: tuple[str, ...], *, is_address: bool = False) -> str:
    """Describe the constraint that forbids a certificate for `name`, or return "".

    A DNS name may be a wildcard. One that looks like an IP address still falls under the constraints on DNS names.
    """
    kind, label = (x509.IPAddress, "IP") if is_address else (x509.DNSName, "DNS")
    for issuer, constraints in _constraints(chain_pems):
        permitted = [one.value for one in constraints.permitted_subtrees or () if isinstance(one, kind)]
        if permitted and not any(_is_within(name, base) for base in permitted):
            return f"the CA {issuer} permits only {', '.join(f'{label}:{base}' for base in permitted)}"
        for base in (one.value for one in constraints.excluded_subtrees or () if isinstance(one, kind)):
            if _is_within(name, base) or name.lower() == f"*.{str(base).lower().partition('.')[2]}":
                return f"the CA {issuer} excludes {label}:{base}"
    return ""


def has_constraints(chain_pems: tuple[str, ...]) -> bool:
    return bool(_constraints(chain_pems))


@functools.lru_cache(maxsize=8)
def _constraints(chain_pems: tuple[str, ...]) -> list[tuple[str, x509.NameConstraints]]:
    return [
        (certificate.subject.rfc4514_string(), extension.value)
        for certificate in (x509.load_pem_x509_certificate(one.encode()) for one in chain_pems)
        for extension in certificate.extensions
        if isinstance(extension.value, x509.NameConstraints)
    ]


def _is_within(name: str, base: object) -> bool:
    """A domain includes itself and all names below it. With a leading dot, it includes only those below."""
    if isinstance(base, IPv4Network | IPv6Network):
        return ip_address(name) in base
    domain = str(base).lower()
    return not domain or name.lower() == domain or name.lower().endswith(f".{domain.removeprefix('.')}")

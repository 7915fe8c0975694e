"""The part of the site card that is about the mesh CA, and its validation."""

import re
import ssl
from typing import Any, NamedTuple, TypedDict

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec, rsa

from rostra.runtime.tls.anchors import anchor
from rostra.runtime.tls.enrolment_ca import pem
from rostra.server.ca.chain_check import CHAIN_CHARS_MAX, CHAIN_MAX
from rostra.server.ca.rotation import ROOTS_MAX
from rostra.server.state.engine.lookups import Lookups
from rostra.server.state.federation.link import LinkRow
from rostra.server.state.federation.site_trust import SiteReportRow
from rostra.wire.values.text import printable

KEY = "trust"
RSA_BITS_MIN = 2048
RSA_BITS_MAX = 8192
#: In every handshake, Envoy sends the subjects of all admitted sites' roots, and TLS has room for 64 KiB of them.
SUBJECT_BYTES_MAX = 512

#: Server names end in exactly these two labels, so one site's names can never look like another's.
_TRUST_DOMAIN = re.compile(r"[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?\.consul")
_LINK_NAME = re.compile(r"[A-Za-z0-9_-]{1,64}")
_FINGERPRINT = re.compile(r"[0-9a-f]{32}")


class TrustCard(TypedDict):
    """The value of KEY in the card for one site. The value is None while this site has no mesh CA."""

    index: int  # when the CA last changed
    trust_domain: str
    roots: list[str]
    intermediates: list[str]
    your_name: str  # the name of this site's link to the receiver
    has_bundle: bool  # this site stores a bundle of the receiver
    trusts: tuple[str, ...]  # the fingerprints of the receiver's roots that all proxies of this site trust
    waits_for: str  # why that is not all of them


class Bundle(NamedTuple):
    """The valid part of another site's bundle, which may be nothing, and what was wrong with the rest."""

    trust_domain: str = ""
    roots: tuple[str, ...] = ()
    our_name_there: str = ""
    refusal: str = ""
    intermediates: tuple[str, ...] = ()


def own_trust_card(tables: Lookups, site: str) -> TrustCard | None:
    """Return what this site tells `site` about the mesh CA."""
    ca = tables.ca.get("")
    report = tables.site_reports.get(site) or SiteReportRow(site)
    if ca is None or not ca.trust_domain:
        return None
    return {
        "index": ca.modify_index,
        "trust_domain": ca.trust_domain.lower(),
        "roots": [tables.roots.rows[root_id].cert_pem for root_id in sorted(tables.roots.rows)],
        "intermediates": sorted(one for root in tables.roots.rows.values() for one in root.intermediates_pem),
        "your_name": site,
        "has_bundle": site in tables.site_trusts.rows,
        "trusts": report.we_trust,
        "waits_for": report.we_wait_for,
    }


def bundle_in(card: Any, link: LinkRow, own_datacenter: str) -> Bundle:
    """Validate the bundle in another site's `TrustCard`. Its valid roots are kept even if another one is refused."""
    if card is None:
        return Bundle()
    match card:
        case {"trust_domain": str(domain), "roots": tuple(roots), "your_name": str(name)} if (
            _TRUST_DOMAIN.fullmatch(domain) and _LINK_NAME.fullmatch(name) and 0 < len(roots) <= ROOTS_MAX
        ):
            problems = [_root_problem(root, domain) for root in roots]
            valid = sorted({_normal_form(root) for root, problem in zip(roots, problems) if not problem})
            problem = next(filter(None, problems), "")
            refusal = problem and f"a mesh root of {link.name} is not trusted, because {problem}: rotate the CA there"
            if not valid:
                return Bundle(refusal=refusal)
            intermediates = _valid_intermediates(card.get("intermediates"), domain)
            return Bundle(domain, tuple(valid), name if link.is_peer else own_datacenter, refusal, intermediates)
    return Bundle(refusal=f"the trust bundle of {link.name} is refused, because it is malformed")


def confirmation_in(card: Any) -> dict[str, object]:
    """Return the fields of `SiteReportRow` for what another site's `TrustCard` says about this site's roots."""
    match card:
        case None:
            return {"has_bundle": False, "trusts": (), "waits_for": ""}
        case {"has_bundle": bool(has_bundle), "trusts": tuple(trusts), "waits_for": str(waits_for)} if len(
            trusts
        ) <= ROOTS_MAX and all(type(one) is str and _FINGERPRINT.fullmatch(one) for one in trusts):
            return {"has_bundle": has_bundle, "trusts": trusts, "waits_for": printable(waits_for)}
    return {"has_bundle": True, "trusts": (), "waits_for": "its report is malformed"}


def index_in(card: Any) -> int:
    index = card.get("index") if type(card) is dict else 0
    return index if type(index) is int else 0


def _valid_intermediates(given: object, trust_domain: str) -> tuple[str, ...]:
    """Return the readable intermediates, or none if they exceed what the chains of a site can hold."""
    if type(given) is not tuple or len(given) > ROOTS_MAX * CHAIN_MAX:
        return ()
    valid = sorted({_normal_form(one) for one in given if not _root_problem(one, trust_domain)})
    return tuple(valid) if sum(map(len, valid)) <= ROOTS_MAX * CHAIN_CHARS_MAX else ()


def _normal_form(root: str) -> str:
    return pem(x509.load_pem_x509_certificate(root.encode()))


def _root_problem(root: object, trust_domain: str) -> str:
    """Return why proxies cannot trust this root, or "". A root that they cannot load would break all their bundles."""
    if type(root) is not str or len(root) > CHAIN_CHARS_MAX:
        return f"it is not a text of at most {CHAIN_CHARS_MAX} characters"
    try:
        [certificate] = x509.load_pem_x509_certificates(root.encode())
        key = certificate.public_key()
        if not certificate.extensions.get_extension_for_class(x509.BasicConstraints).value.ca:
            return "it is not a CA certificate"
        is_rsa = isinstance(key, rsa.RSAPublicKey) and RSA_BITS_MIN <= key.key_size <= RSA_BITS_MAX
        if not is_rsa and not (isinstance(key, ec.EllipticCurvePublicKey) and key.key_size >= 224):
            return f"its key is neither an EC key of at least 224 bits, nor RSA with {RSA_BITS_MIN} to {RSA_BITS_MAX}"
        if len(certificate.subject.public_bytes()) > SUBJECT_BYTES_MAX:
            return f"its subject is longer than {SUBJECT_BYTES_MAX} bytes"
        # OpenSSL reads some subjects that Envoy's TLS library rejects.
        if not all(isinstance(part.value, str) and part.value.isprintable() for part in certificate.subject):
            return "its subject is not printable text"
        for form in (pem(certificate), anchor(pem(certificate), (trust_domain,))):
            ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=form)
    except Exception:  # the libraries raise a dozen types for bad input
        return "it is not one readable CA certificate in PEM"
    return ""

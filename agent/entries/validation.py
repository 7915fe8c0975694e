"""Validate the parts of a configuration entry that are too slow to check on servers: regular expressions, filters and
certificates.

`mesh/` validates everything else. The leader repeats only the validation in `mesh/`, so a stored entry may contain an
invalid regular expression or filter, and code that uses them must tolerate that.

Rules that are stricter than in an earlier release also belong here. Servers validate restored snapshots with `mesh/`,
so a new rule there would make them refuse older snapshots.
"""

import base64
import json
from collections.abc import Callable, Container, Iterator
from itertools import islice
from urllib.parse import urlsplit

from rostra.agent.proxies.xds.filters import key_formats
from rostra.agent.views.filter_fields import INSTANCE_FIELDS
from rostra.mesh import expressions
from rostra.mesh.entries import Decoded, decode, expressions_of
from rostra.mesh.fields import ERRORS_MAX, Decoder, FieldError, Json, Path
from rostra.mesh.hosts import Host
from rostra.mesh.ineffective import newly_ineffective
from rostra.mesh.kinds.defaults import config_errors
from rostra.mesh.proxy_config import PROXY, respelled
from rostra.mesh.unapplied import never_applied, refusals, with_protocol_key
from rostra.runtime.parsing.filter import compiled
from rostra.wire.errors import BadRequest

_RSA_BITS_MIN = 2048
_CURVES = ("secp256r1", "secp384r1", "secp521r1")
#: The members that a key of each type needs, one letter each (RFC 7518, 6).
_OF_KEY = {"RSA": "ne", "EC": "xy", "OKP": "x", "oct": "k"}


def check_write(
    given: object, stored: Callable[[Json], Json | None] = lambda _: None, ignored: list[Path] | None = None
) -> Decoded:
    """Decode an entry that is about to be written, and return it with all errors that forbid the write.

    `stored` returns the entry that it would replace, whose errors are tolerated. It is called only after an error.
    Routes use the function of this name in `agent/api/entries/validation.py`, which does not block the event loop.
    """
    entry, errors = read_entry(given, ignored)
    if not errors and errors_of_new_write(entry):
        errors = errors_of_new_write(entry, stored(entry))
    return Decoded(entry, errors)


def read_entry(given: object, ignored: list[Path] | None = None) -> Decoded:
    """Decode an entry like `mesh.entries.decode`, and also validate its regular expressions, filters and certificates.

    If `ignored` is given, unknown fields with an empty value are not errors, and their paths are appended to it.
    This accepts every entry that a release has stored. A writer calls `check_write`.
    """
    decoder = Decoder(ignored)
    decoded = decode(given, decoder)
    for _ in validation_steps(decoded.entry, decoder):
        pass
    return normalized(decoded)


def normalized(decoded: Decoded) -> Decoded:
    """Return a validated entry in the form in which it is stored."""
    return decoded if decoded.errors else Decoded(with_protocol_key(decoded.entry), [])


def errors_of_new_write(entry: Json, stored: Json | None = None, services: Container[str] = ()) -> list[FieldError]:
    """Return the errors of a valid entry that earlier releases accepted, except those that `stored` has already.

    `services` has registered names in lower case. A deny may name these, however odd they look.
    """
    ineffective = (FieldError(str(one), one.path) for one in newly_ineffective(entry, stored, services))
    return [*errors_of_copy(entry, stored), *ineffective][:ERRORS_MAX]


def errors_of_copy(entry: Json, stored: Json | None = None) -> list[FieldError]:
    """Return those errors of `errors_of_new_write` that also stop a rollback, a migration or a restore."""
    refused = refusals(never_applied(entry), never_applied(stored) if stored else ())
    found = [FieldError(one.refusal, one.setting.path) for one in refused]
    if entry.get("Config") != with_protocol_key(stored or {}).get("Config"):
        found += [FieldError(text, ("Config",)) for text in config_errors(respelled(PROXY, entry.get("Config")))]
    if rejected := _rejected_by_envoy(entry):
        known = _rejected_by_envoy(stored) if stored else {}
        found += [error for value, error in rejected.items() if value not in known]
    return found[:ERRORS_MAX]


def _rejected_by_envoy(entry: Json) -> dict[str, FieldError]:
    """Return the errors for which Envoy would reject the resources of a valid entry, by the value that causes each."""
    if entry["Kind"] == "jwt-provider":
        return {repr((error.path, entry[str(error.path[0])])): error for error in key_formats.errors_in(entry)}
    if entry["Kind"] == "inline-certificate":
        error = _error_in_chain(entry["Certificate"])
        return {entry["Certificate"]: FieldError(error, ("Certificate",))} if error else {}
    found = dict(_too_many_headers(entry))
    for text, at in expressions_of(entry).items():
        if error := expressions.error_in(text):
            found[text] = FieldError(f"{at.prefix}{at.path[-1]} cannot be compiled by Envoy: {error}", at.path)
    return found


def _too_many_headers(route: Json) -> Iterator[tuple[str, FieldError]]:
    for i, rule in enumerate(route.get("Rules", ())):
        from rostra.agent.proxies.xds import shapes  # it is slow to import, and only routes have rules

        for service in rule.get("Services", ()):
            changes = [
                [change for holder in (rule, service) for change in holder.get(side, {}).get("Headers", ())]
                for side in ("Filters", "ResponseFilters")
            ]
            if shapes.adds_too_many(shapes.header_changes(*changes)):
                message = f"a rule may add at most {shapes.ADDED_HEADERS_MAX} headers to a request or response"
                yield repr(changes), FieldError(message, ("Rules", i))


def validation_steps(entry: Json, decoder: Decoder) -> Iterator[None]:
    """Add the errors of a decoded entry to `decoder`, and yield before each slow step."""
    yield
    if entry.get("Kind") == "inline-certificate" and not decoder.errors:
        decoder.errors += _of_certificate(entry)
    if entry.get("Kind") == "jwt-provider" and not decoder.errors:
        decoder.errors += _of_keys(entry["JSONWebKeySet"])
    if entry.get("Kind") == "ingress-gateway" and not decoder.errors:
        decoder.errors += islice(_shared_hosts(entry), ERRORS_MAX)
    yield from decoder.compile_patterns()
    for text in decoder.patterns:
        yield
        expressions.error_in(text)  # caches the result for `errors_of_new_write`, which cannot pause
    for name, subset in entry.get("Subsets", {}).items():
        yield
        try:
            if "Filter" in subset:
                compiled(subset["Filter"], INSTANCE_FIELDS)
        except BadRequest as error:
            message = f'Filter for subset "{name}" is not a valid expression: {error.message}'
            decoder.errors.append(FieldError(message, ("Subsets", name, "Filter")))


def _shared_hosts(ingress: Json) -> Iterator[FieldError]:
    """Yield an error for each host that two services of one ingress listener both claim.

    Hosts are normalized first, so `a.example` and `a.example.` are the same host.
    """
    for i, listener in enumerate(ingress.get("Listeners", ())):
        rule = f"Hosts must be unique within a specific listener (listener on port {listener['Port']})"
        first_use: dict[Host, tuple[str, str]] = {}
        for j, service in enumerate(listener["Services"]):
            for written in service.get("Hosts", ()):
                owner, spelling = first_use.setdefault(host := Host.of(written), (service["Name"], written))
                if owner != service["Name"]:
                    both = f'{owner} (as "{spelling}") and of {service["Name"]} (as "{written}")'
                    yield FieldError(f"{rule}: {host} is a host of {both}", ("Listeners", i, "Services", j, "Hosts"))


def _of_keys(keys: Json) -> list[FieldError]:
    """Return the errors in a jwt-provider's `JSONWebKeySet`.

    An invalid key set would make Envoy reject the listener of every service that uses the provider.
    """
    try:
        if "Remote" in keys:
            url = urlsplit(keys["Remote"]["URI"])
            is_usable = bool(url.hostname) and url.port != 0
        else:
            found = json.loads(base64.b64decode(keys["Local"]["JWKS"]))["keys"] if "JWKS" in keys["Local"] else None
            is_usable = found is None or any(all(map(key.get, _OF_KEY.get(key["kty"], "?"))) for key in found)
    except ValueError, AttributeError, LookupError, TypeError, RecursionError:
        is_usable = False
    why = (
        "URI has no host, or no valid port"
        if "Remote" in keys
        else 'JWKS is no set of keys, {"keys": […]}, with a key in it'
    )
    return [] if is_usable else [FieldError(why, ("JSONWebKeySet",))]


def _of_certificate(entry: Json) -> list[FieldError]:
    from cryptography import x509
    from cryptography.exceptions import UnsupportedAlgorithm
    from cryptography.hazmat.primitives.asymmetric.rsa import RSAPublicKey
    from cryptography.hazmat.primitives.serialization import load_pem_private_key

    if "PRIVATE KEY-----" in entry["Certificate"]:  # diffs and dumps hide only the field PrivateKey
        return [FieldError("Certificate holds a private key: give that in PrivateKey alone", ("Certificate",))]
    try:
        public = x509.load_pem_x509_certificate(entry["Certificate"].encode()).public_key()
    except ValueError, UnsupportedAlgorithm, x509.InvalidVersion:
        return [FieldError("failed to parse certificate PEM", ("Certificate",))]
    try:
        # Nothing is signed with it here, and to validate a large key of RSA takes seconds.
        key = load_pem_private_key(entry["PrivateKey"].encode(), None, unsafe_skip_rsa_key_validation=True)
    except ValueError, TypeError, UnsupportedAlgorithm:
        return [FieldError("failed to parse private key PEM; it must have no password", ("PrivateKey",))]
    if key.public_key() != public:
        return [FieldError("the private key is not that of the certificate", ("PrivateKey",))]
    if isinstance(public, RSAPublicKey) and public.key_size < _RSA_BITS_MIN:
        return [FieldError(f"key length must be at least {_RSA_BITS_MIN} bits", ("PrivateKey",))]
    return []


def _error_in_chain(chain: str) -> str:
    """Return why Envoy cannot serve this certificate chain, or ""."""
    from cryptography import x509
    from cryptography.exceptions import UnsupportedAlgorithm
    from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa

    is_leaf_skipped = chain.partition("-----BEGIN CERTIFICATE")[0][-1:] not in ("", "\n")  # as after a byte order mark
    if is_leaf_skipped or not key_formats.has_certificates(chain):
        return "Certificate has an incomplete or damaged block: give whole certificates in PEM format"
    try:
        leaf = x509.load_pem_x509_certificate(chain.encode())
        key = leaf.public_key()
        has_name = bool(leaf.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)) or any(
            one.oid == x509.SubjectAlternativeName.oid for one in leaf.extensions
        )
    except ValueError, UnsupportedAlgorithm, x509.InvalidVersion, x509.DuplicateExtension:
        return "failed to parse certificate PEM"
    curve = key.curve.name if isinstance(key, ec.EllipticCurvePublicKey) else ""
    if not isinstance(key, rsa.RSAPublicKey | ed25519.Ed25519PublicKey) and curve not in _CURVES:
        return "Certificate must have an RSA or Ed25519 key, or an ECDSA key of P-256, P-384 or P-521"
    return "" if has_name else "Certificate must have a common name or a subject alternative name"

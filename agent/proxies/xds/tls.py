"""Compile Envoy's TLS contexts.

Leaf certificates, CA roots and the accepted client identities are delivered as SDS secrets. Changing them therefore
changes no listener or cluster, and closes no connection.
"""

import re
from collections.abc import Iterable
from hashlib import blake2b

from rostra.acl.identity import trust_domain_of
from rostra.agent.proxies.xds.protections import protective
from rostra.agent.proxies.xds.shapes import BY_ADS, SECRETS, Compiled, Own, extension, some
from rostra.connect_proxy.snapshot import Leaf
from rostra.mesh.fields import Json
from rostra.wire.values.address import is_address
from rostra.wire.values.ciphers import CIPHERS, TO_OUTSIDE

#: The field of a validation context that has the accepted identities. Without it, all are accepted.
ACCEPTED = "match_typed_subject_alt_names"
INSPECTOR = [extension("filters.listener.tls_inspector.v3.TlsInspector")]
_SNI_BYTES_MAX = 255
#: What Go's client offers, as far as BoringSSL has it. With TLS 1.2, the groups also limit the server's ECDSA key.
_GROUPS = ("X25519", "P-256", "P-384", "P-521", "X25519MLKEM768")
_SIGNATURES = (
    *("ecdsa_secp256r1_sha256", "ecdsa_secp384r1_sha384", "ecdsa_secp521r1_sha512", "ed25519"),
    *(f"rsa_{padding}_sha{bits}" for padding in ("pss_rsae", "pkcs1") for bits in (256, 384, 512)),
    "rsa_pkcs1_sha1",  # unlike Go, Envoy offers it by default
)


def leaf_name(own: Own, service: str) -> str:
    return f"{own.scope}leaf:{service}"


def add_leaf(compiled: Compiled, service: str, leaf: Leaf) -> None:
    compiled.add(SECRETS, f"leaf:{service}", certificate("inline_string", leaf.cert_pem, leaf.key_pem))


def add_roots(compiled: Compiled, name: str, roots: Iterable[str], accepted: Iterable[Json] = ()) -> str:
    """Add an SDS secret with a validation context that trusts `roots`, and return the secret's name.

    If `accepted` is not empty, the peer's SPIFFE ID must also satisfy one of those matchers.
    """
    trust = {"trusted_ca": {"inline_string": "\n".join(roots)}} | name_matchers("URI", accepted)
    return compiled.add(SECRETS, name, {"validation_context": trust})


def protect_callers(compiled: Compiled, name: str) -> None:
    """Mark the identities that a validation context accepts as a protection."""
    body = compiled.resources[SECRETS, name]
    context = dict(body["validation_context"])
    accepted = context.pop(ACCEPTED)
    body["validation_context"] = context | protective(**{ACCEPTED: accepted})


def add_certificate(compiled: Compiled, entry: Json) -> Json:
    """Add the secret of a gateway's certificate entry, and return the reference to it."""
    source = "inline_string" if entry["Kind"] == "inline-certificate" else "filename"
    both = certificate(source, entry["Certificate"], entry["PrivateKey"])
    return secret(compiled.add(SECRETS, f"{entry['Kind']}:{entry['Name']}", both))


def certificate(source: str, chain: str, key: str) -> Json:
    """Return a TLS certificate secret. `source` is "inline_string" or "filename"."""
    return {"tls_certificate": {"certificate_chain": {source: chain}, "private_key": {source: key}}}


def secret(name: str) -> Json:
    return {"name": name, "sds_config": BY_ADS}


def to_mesh(own: Own, sni: str, identity: str) -> Json:
    """Return a cluster's mutual TLS settings, which accept only the peer `identity`.

    The peer is verified with the roots of that identity's trust domain, which must be ours or a linked site's.
    """
    domain = trust_domain_of(identity)
    roots = "roots" if domain == own.trust_domain.lower() else f"roots:{domain}"
    context = {
        "tls_params": _parameters(own.mesh.get("TLS", {}).get("Outgoing", {})),
        "tls_certificate_sds_secret_configs": [secret(leaf_name(own, own.service))],
        "combined_validation_context": {
            "default_validation_context": name_matchers("URI", [{"exact": identity}]),
            "validation_context_sds_secret_config": secret(own.scope + roots),
        },
    }
    # No resumption: a resumed TLS session would skip verifying a leaf or root that has since expired.
    return _upstream(sni, common_tls_context=context, max_session_keys=0)


def add_trusted(compiled: Compiled, source: Json) -> Json:
    """Return `trusted` for `to_outside`. A CA file is added as a secret, so that its content can change."""
    if "filename" not in source:
        return source
    label = re.sub(r"[^A-Za-z0-9/-]", "_", source["filename"])  # it becomes one part of stat names
    name = f"ca-file:{label}~{blake2b(source['filename'].encode(), digest_size=8).hexdigest()}"
    return secret(compiled.add(SECRETS, name, {"validation_context": {"trusted_ca": source}}))


def to_outside(trusted: Json, name: str, shown: Iterable[Json] = ()) -> Json:
    """Return a cluster's TLS settings for a server outside the mesh. `trusted` is a data source or a secret.

    Unless `name` is empty, the server's certificate must have `name` as a SAN.
    """
    name = name.removesuffix(".")
    names = name_matchers("IP_ADDRESS" if is_address(name) else "DNS", [{"exact": name}] * bool(name))
    offers = _parameters({"CipherSuites": TO_OUTSIDE, "ECDHCurves": _GROUPS}) | {"signature_algorithms": [*_SIGNATURES]}
    context = some(tls_params=offers, tls_certificate_sds_secret_configs=[*shown])
    if "sds_config" not in trusted:
        context["validation_context"] = {"trusted_ca": trusted} | names
        return _upstream("" if is_address(name) else name, common_tls_context=context)
    context["combined_validation_context"] = {
        "default_validation_context": names,
        "validation_context_sds_secret_config": trusted,
    }
    # Envoy takes an empty CA file as "verify nothing" unless names are checked. Without SNI, this check always passes.
    needs_ca = some(auto_sni_san_validation=not name)
    return _upstream("" if is_address(name) else name, common_tls_context=context, **needs_ca)


def from_callers(settings: Json, protocol: str, shown: list[Json], callers: str = "") -> Json:
    """Return a filter chain's TLS settings.

    If `callers` names a validation context secret, clients must present a certificate that this context accepts.
    """
    ciphers = [CIPHERS.get(name, name) for name in settings.get("CipherSuites", ())]
    suits_http2 = all(name.startswith("ECDHE") and not name.endswith("-SHA") for name in ciphers)  # RFC 9113, 9.2.2
    if protocol == "http" and not callers and suits_http2:
        protocol = "http2"  # a gateway's clients choose their version
    context = some(
        tls_params=_parameters(settings),
        tls_certificate_sds_secret_configs=shown,
        validation_context_sds_secret_config=callers and secret(callers),
        alpn_protocols={"tcp": [], "http": ["http/1.1"]}.get(protocol, ["h2", "http/1.1"]),
    )
    strict = (
        "require_client_certificate",
        "disable_stateless_session_resumption",
        "disable_stateful_session_resumption",
    )
    mutual = dict.fromkeys(strict if callers else (), True)
    socket = extension("transport_sockets.tls.v3.DownstreamTlsContext", common_tls_context=context, **mutual)
    return protective(transport_socket=socket) | {"transport_socket_connect_timeout": "10s"}


def _upstream(sni: str, **fields: object) -> Json:
    named = some(sni=len(sni.encode()) <= _SNI_BYTES_MAX and sni)
    return protective(transport_socket=extension("transport_sockets.tls.v3.UpstreamTlsContext", **named, **fields))


def name_matchers(kind: str, matchers: Iterable[Json]) -> Json:
    return some(match_typed_subject_alt_names=[{"san_type": kind, "matcher": matcher} for matcher in matchers])


def _parameters(settings: Json) -> Json:
    def version(end: str, usual: str) -> str:
        return str(settings.get(f"TLS{end}Version") or settings.get(f"{end}Version", usual)).replace("TLS_AUTO", usual)

    return some(
        tls_minimum_protocol_version=version("Min", "TLSv1_2"),
        tls_maximum_protocol_version=version("Max", "TLSv1_3"),
        cipher_suites=[CIPHERS.get(name, name) for name in settings.get("CipherSuites", ())],
        ecdh_curves=list(dict.fromkeys(settings.get("ECDHCurves", ()))),
    )

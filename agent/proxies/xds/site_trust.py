"""Compile the secrets with which Envoy trusts other sites. Unlike `tls.py`, this module parses certificates."""

from collections.abc import Iterable

from rostra.agent.proxies.xds.shapes import SECRETS, Compiled, typed
from rostra.agent.proxies.xds.tls import add_roots, name_matchers
from rostra.connect_proxy.snapshot import Site
from rostra.mesh.fields import Json
from rostra.runtime.tls.anchors import anchor, is_self_issued


def add_site_roots(compiled: Compiled, site: Site) -> None:
    """Add the secret with which `tls.to_mesh` verifies the servers of a linked site.

    The roots are copied as anchors, so that Envoy parses only the fields that this site's servers have validated.
    """
    add_roots(compiled, f"roots:{site.trust_domain}", [anchor(pem, ()) for pem in site.roots])


def add_trust_domains(
    compiled: Compiled, name: str, roots: Iterable[str], sites: Iterable[Site], accepted: Iterable[Json]
) -> str:
    """Add a secret as `add_roots` does, which also trusts each site's roots for that site's trust domain.

    Envoy's SPIFFE validator chooses the roots by a certificate's first URI, but matchers accept any of its URIs. So the
    roots of other sites are given as anchors whose name constraints cover every URI. Unlike the default validator, this
    one accepts only self-issued roots.
    """
    bundles = {compiled.own.trust_domain: [pem if is_self_issued(pem) else anchor(pem, ()) for pem in roots]}
    bundles |= {site.trust_domain: [anchor(pem, (site.trust_domain,)) for pem in site.roots] for site in sites}
    domains = [
        {"name": domain, "trust_bundle": {"inline_string": "\n".join(pems)}}
        for domain, pems in bundles.items()
        if any(pems)
    ]
    config = typed("transport_sockets.tls.v3.SPIFFECertValidatorConfig", trust_domains=domains)
    trust = {"custom_validator_config": {"name": "envoy.tls.cert_validator.spiffe", "typed_config": config}}
    return compiled.add(SECRETS, name, {"validation_context": trust | name_matchers("URI", accepted)})

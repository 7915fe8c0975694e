"""The part of a mesh gateway's snapshot that configures its tunnels, and the TLS contexts that follow from it."""

from typing import Annotated, Final

from msgspec import Meta

from rostra.connect_proxy.snapshot import Endpoint, Leaf, Name, Part, Roots
from rostra.connect_proxy.tls import TlsContexts

#: The limits on the gateways of one site that are dialled or that may dial, and on the sites.
GATEWAYS_MAX: Final = 16
SITES_MAX: Final = 64


class TunnelSite(Part, frozen=True):
    """A linked site, with those of its gateways that may be at the other end of a tunnel."""

    name: Name
    trust_domain: Name
    roots: Roots
    identities: Annotated[tuple[Name, ...], Meta(max_length=GATEWAYS_MAX)] = ()  # SPIFFE IDs, in lower case
    endpoints: Annotated[tuple[Endpoint, ...], Meta(max_length=GATEWAYS_MAX)] = ()  # to dial


class TunnelConfig(Part, frozen=True):
    """The tunnels of one gateway. Its leaf certificate authenticates only their control connections."""

    leaf: Leaf
    trust_domain: Name
    #: The sites whose gateways dial this one, and the sites whose gateways this one dials.
    accepted: Annotated[tuple[TunnelSite, ...], Meta(max_length=SITES_MAX)] = ()
    dialled: Annotated[tuple[TunnelSite, ...], Meta(max_length=SITES_MAX)] = ()


class SiteContexts:
    """The TLS contexts for one leaf. Each trusts the roots of one site only, and is built when it is first needed."""

    def __init__(self, leaf: Leaf) -> None:
        self.leaf = leaf
        self._built: dict[str, tuple[tuple[str, ...], TlsContexts]] = {}

    def of(self, site: TunnelSite) -> TlsContexts:
        """Return the contexts for a site. Raises TlsError if OpenSSL rejects the leaf or the roots."""
        built = self._built.get(site.name)
        if built is None or built[0] != site.roots:
            built = self._built[site.name] = site.roots, TlsContexts(self.leaf, site.roots)
        return built[1]

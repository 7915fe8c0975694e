"""Parse and format SPIFFE identities, the names in the mesh's certificates.

    spiffe://<trust domain>/ns/<namespace>/dc/<datacenter>/svc/<service>
    spiffe://<trust domain>/agent/client/dc/<datacenter>/id/<node>
    spiffe://<trust domain>                                            the CA itself

A certificate's holder is authorized as the identity that `parse` returns, so an ambiguous URI is rejected. A valid URI
has no query, fragment, user, port or dot segment, and is percent-encoded exactly as this module would format it.
"""

import re
from collections.abc import Iterable
from dataclasses import dataclass
from urllib.parse import quote, unquote

URI_BYTES_MAX = 2048
PART_CHARS_MAX = 253

_SCHEME = "spiffe://"
_TRUST_DOMAIN = re.compile(r"[a-z0-9](?:[a-z0-9._-]{0,253}[a-z0-9])?")
#: The characters that need no escape in a URI's path: the same set as in Consul's certificates.
_UNESCAPED = "$&+=:@~"


class BadIdentity(ValueError):
    """A URI is not a valid SPIFFE identity of the mesh. The message says why."""


@dataclass(frozen=True, slots=True)
class ServiceIdentity:
    trust_domain: str
    datacenter: str
    service: str
    namespace: str = "default"

    @property
    def uri(self) -> str:
        return _uri(self.trust_domain, "ns", self.namespace, "dc", self.datacenter, "svc", self.service)


@dataclass(frozen=True, slots=True)
class AgentIdentity:
    trust_domain: str
    datacenter: str
    node: str

    @property
    def uri(self) -> str:
        return _uri(self.trust_domain, "agent", "client", "dc", self.datacenter, "id", self.node)


@dataclass(frozen=True, slots=True)
class AuthorityIdentity:
    trust_domain: str

    @property
    def uri(self) -> str:
        return _uri(self.trust_domain)


Identity = ServiceIdentity | AgentIdentity | AuthorityIdentity


def parse(uri: str) -> Identity:
    """Parse a SPIFFE URI into an identity. Raises BadIdentity."""
    if len(uri) > URI_BYTES_MAX:
        raise BadIdentity(f"longer than {URI_BYTES_MAX} bytes")
    if not uri.isascii() or not uri.startswith(_SCHEME):
        raise BadIdentity("not a spiffe:// URI")
    trust_domain, *segments = uri[len(_SCHEME) :].split("/")
    try:
        parts = [unquote(segment, errors="strict") for segment in segments]
    except UnicodeDecodeError:
        raise BadIdentity("percent-encoding is not UTF-8") from None
    identity: Identity
    match parts:
        case []:
            identity = AuthorityIdentity(trust_domain)
        case ["ns", namespace, "dc", datacenter, "svc", service]:
            identity = ServiceIdentity(trust_domain, datacenter, service, namespace)
        case ["agent", "client", "dc", datacenter, "id", node]:
            identity = AgentIdentity(trust_domain, datacenter, node)
        case _:
            raise BadIdentity("neither a service nor an agent of the mesh")
    # Accept only the canonical spelling: no CA writes what formatting would not (?, #, user@, %2f, %77).
    if identity.uri != uri:
        raise BadIdentity("not in canonical form")
    return identity


def trust_domain_of(uri: str) -> str:
    """Return the trust domain of a SPIFFE URI in lower case, without validating the URI."""
    return uri.partition("://")[2].partition("/")[0].lower()


def is_ambiguous(uri: str, trust_domains: Iterable[str]) -> bool:
    """Return whether a TLS library could take one of `trust_domains` in the path of `uri` for the URI's host.

    Some versions of OpenSSL take everything up to an `@` as user information when they check name constraints.
    """
    return "@" in uri and any(f"@{name}" in uri.lower() for name in trust_domains)


def is_of_datacenter(identity: ServiceIdentity, datacenter: str) -> bool:
    """Return whether another site's identity names that site's own datacenter, and the only namespace."""
    return (identity.datacenter, identity.namespace) == (datacenter, "default")


def _uri(trust_domain: str, *parts: str) -> str:
    if not _TRUST_DOMAIN.fullmatch(trust_domain):
        raise BadIdentity(f"bad trust domain {trust_domain[:64]!r}")
    for part in parts:
        if not part or part in (".", "..") or len(part) > PART_CHARS_MAX:
            raise BadIdentity("a part is empty, a dot segment or too long")
        if "/" in part or not part.isprintable():
            raise BadIdentity(f"bad character in {part[:64]!r}")
    uri = _SCHEME + "/".join([trust_domain, *(quote(part, safe=_UNESCAPED) for part in parts)])
    if len(uri) > URI_BYTES_MAX:
        raise BadIdentity(f"longer than {URI_BYTES_MAX} bytes")
    return uri

"""The TLS contexts of HTTP, gRPC, HTTP/2 and TCP checks. All checks of the process share them."""

import ssl
from functools import lru_cache
from typing import NamedTuple

from rostra.runtime.clients.client_tls import client_context
from rostra.runtime.parsing import inputs


class AgentTls(NamedTuple):
    """The PEM data that `enable_agent_tls_for_checks` adds: CAs, and a client certificate followed by its key."""

    anchors: str = ""
    certificate_and_key: str = ""


_agent_tls = AgentTls()


def use_agent_tls(agent_tls: AgentTls) -> None:
    """Use these certificates for all checks from their next run on."""
    global _agent_tls
    _agent_tls = agent_tls
    _context.cache_clear()


def check_context(skip_verify: bool, protocol: str = "") -> ssl.SSLContext:
    """Return a TLS context with ALPN `protocol`. Loading the system's CAs is slow, so call this on a thread."""
    return _context(skip_verify, protocol, _agent_tls)


@lru_cache(maxsize=8)
def _context(skip_verify: bool, protocol: str, agent_tls: AgentTls) -> ssl.SSLContext:
    context = client_context(verify=not skip_verify)
    if agent_tls.anchors:
        context.load_verify_locations(cadata=agent_tls.anchors)
    if agent_tls.certificate_and_key:
        with inputs.in_memory(agent_tls.certificate_and_key) as path:
            context.load_cert_chain(path, password="")
    if protocol:
        context.set_alpn_protocols([protocol])
    return context

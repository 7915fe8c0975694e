"""The kinds of services that are proxies."""

from rostra.mesh.gateways import GATEWAYS, MESH

SIDECAR = "connect-proxy"
PROXIES = (SIDECAR, *GATEWAYS, MESH)
#: The kinds that the built-in proxy can serve.
BUILTIN = (SIDECAR, MESH)

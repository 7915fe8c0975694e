"""The kinds of services that are proxies."""

from rostra.mesh.gateways import GATEWAYS

SIDECAR = "connect-proxy"
PROXIES = (SIDECAR, *GATEWAYS)

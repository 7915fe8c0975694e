"""The kinds of services that are proxies, and the kind of proxy that serves a listener."""

from rostra.mesh.fields import Json
from rostra.mesh.gateways import GATEWAYS, MESH
from rostra.mesh.kinds.parts import HTTP_PROTOCOLS

SIDECAR = "connect-proxy"
PROXIES = (SIDECAR, *GATEWAYS, MESH)
#: The kinds that the built-in proxy can serve.
BUILTIN = (SIDECAR, MESH)


def uses_envoy(proxy: Json, listener: Json) -> bool:
    """Return whether Envoy, rather than the built-in proxy, serves a listener.

    `proxy` is the registration's `proxy` block merged with the central defaults. `listener` is one of its upstreams, or
    `proxy` itself for the public listener.
    """
    if (engine := (proxy.get("config") or {}).get("engine")) in ("builtin", "envoy"):
        return bool(engine == "envoy")
    protocol = (listener.get("config") or {}).get("protocol")
    return proxy.get("mode") == "transparent" or str(protocol).lower() in HTTP_PROTOCOLS

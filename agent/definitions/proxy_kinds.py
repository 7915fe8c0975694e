"""The kinds of services that are proxies, and the kind of proxy that serves a listener."""

from collections.abc import Iterator

from rostra.mesh import proxy_config
from rostra.mesh.fields import Json
from rostra.mesh.gateways import GATEWAYS, MESH
from rostra.mesh.kinds.extensions import CASES, INBOUND, OUTBOUND
from rostra.mesh.kinds.parts import HTTP_PROTOCOLS, MODE_SUPPORT
from rostra.mesh.proxy_config import config_of
from rostra.mesh.support import Support

SIDECAR = "connect-proxy"
PROXIES = (SIDECAR, *GATEWAYS, MESH)
#: The kinds that the built-in proxy can serve.
BUILTIN = (SIDECAR, MESH)
#: A key that the agent adds to a merged `proxy` block if its setting `proxy.escape_hatches` is on.
TAKES_HATCHES = "takes_hatches"
#: A key that the agent adds to a merged `proxy` block if its entries have Envoy extensions.
EXTENSIONS = "extensions"
#: The same for the extensions that the sidecar of an authorization service skips.
EXEMPT = "exempt_extensions"


def uses_envoy(proxy: Json, listener: Json) -> bool:
    """Return whether Envoy, rather than the built-in proxy, serves a listener.

    `proxy` is the registration's `proxy` block merged with the central defaults. `listener` is one of its upstreams, or
    `proxy` itself for the public listener.
    """
    if (engine := config_of(proxy).get("engine")) in ("builtin", "envoy"):
        return bool(engine == "envoy")
    direction = INBOUND if listener is proxy else OUTBOUND
    return (
        _moves(MODE_SUPPORT, proxy.get("mode"))
        or any(one.listeners == direction and CASES[one.label].support.moves for one in proxy.get(EXTENSIONS, ()))
        or any(
            proxy.get(TAKES_HATCHES) or not proxy_config.is_escape_hatch(key) for key in moving_keys(proxy, listener)
        )
    )


def protective_extension(proxy: Json, listener: Json) -> str:
    """Return the name of an extension without which a listener must serve nobody, or ""."""
    direction = INBOUND if listener is proxy else OUTBOUND
    is_http = _is_http(listener)
    for extension in proxy.get(EXTENSIONS, ()):
        authorizer = extension.authorizer
        fits_protocol = is_http or (authorizer and authorizer.protocol == "grpc")
        if extension.listeners == direction and fits_protocol and (authorizer or extension.is_required):
            return str(extension.name)
    return extension_without_http(proxy, listener)


def extension_without_http(proxy: Json, listener: Json) -> str:
    """Return the name of a protective extension that no proxy can run, because the listener uses TCP, or ""."""
    direction = INBOUND if listener is proxy else OUTBOUND
    closing = (one.name for one in proxy.get(EXTENSIONS, ()) if one.listeners == direction and one.closes_tcp)
    return "" if _is_http(listener) else next(closing, "")


def moving_keys(proxy: Json, listener: Json) -> Iterator[str]:
    """Yield the keys of a listener's `config` that are declared to move the listener to Envoy."""
    table = proxy_config.PROXY if listener is proxy else proxy_config.UPSTREAM
    for key, value in (listener.get("config") or {}).items():
        if key in table.by_name and _moves(table.by_name[key].support, value):
            yield key


def _is_http(listener: Json) -> bool:
    return str(config_of(listener).get("protocol")).lower() in HTTP_PROTOCOLS


def _moves(support: Support | None, value: object) -> bool:
    return bool(value and support and support.case_of(value).support.moves)

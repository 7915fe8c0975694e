"""Choose the proxy for each listener: Envoy if a setting such as HTTP needs it, or else the built-in proxy. Pure.

A sidecar may therefore run both, and changing one upstream's protocol closes no connections to the others. Mesh
gateways use only the built-in proxy; other gateways and transparent proxies use only Envoy. `proxy.config.engine`
forces one proxy for a whole sidecar. The agent's setting `proxy.tcp_engine` can make Envoy the default of that key.
"""

from typing import NamedTuple

from rostra.agent.definitions.proxy_kinds import EXTENSIONS, SIDECAR, uses_envoy
from rostra.agent.registration.registered import LocalService
from rostra.mesh.fields import Json
from rostra.mesh.gateways import GATEWAYS, MESH
from rostra.mesh.kinds.extensions import API_GATEWAY, LUA
from rostra.mesh.proxy_config import AT_START, PROXY, config_of, is_escape_hatch, usable
from rostra.server.state.engine.rows import ServiceRow

#: The ID prefix of the services that Nomad registers.
NOMAD_PREFIX = "_nomad-"


class ProxyChoice(NamedTuple):
    """The proxy programs that one service needs: the built-in proxy, Envoy, or both.

    `is_apart` is true if the service needs its own Envoy process rather than a shared one. `at_start` holds the
    settings for Envoy's bootstrap configuration.
    """

    has_builtin: bool = True
    has_envoy: bool = False
    is_apart: bool = False
    at_start: Json = {}
    #: An escape hatch replaces a listener, whose connections Envoy then does not report.
    replaces_listener: bool = False


def wants_supervision(service: LocalService) -> bool:
    """Return whether the agent runs this proxy's processes. Nomad runs the proxies of its own tasks."""
    row = service.row
    if row.kind == MESH and row.port <= 0:
        return False  # nobody could reach it, so it is only an entry in the catalog
    is_proxy = row.kind in (*GATEWAYS, MESH) or (row.kind == SIDECAR and service.sidecar_of)
    is_ours = is_proxy and not row.id.startswith(NOMAD_PREFIX)
    return bool(is_ours) and config_of(row.proxy or {}).get("supervise", True) not in (False, "false")


def service_of(proxy: ServiceRow) -> str:
    """Return the name of the service whose leaf certificate the proxy presents: a sidecar's destination service, or a
    gateway's own name.
    """
    return str((proxy.proxy or {}).get("destination_service_name", "")) if proxy.kind == SIDECAR else proxy.name


def settings_of(proxy: ServiceRow) -> Json:
    """Return the `proxy` block of a registration, ready to be merged with the central defaults."""
    given = proxy.proxy or {}
    return given if proxy.kind == SIDECAR else {"destination_service_name": proxy.name, "config": config_of(given)}


def with_tcp_engine(proxy: Json, tcp_engine: str) -> Json:
    """Apply the agent's `proxy.tcp_engine` to a merged `proxy` block, unless that block chooses its own engine."""
    if tcp_engine != "envoy" or config_of(proxy).get("engine") == "builtin":
        return proxy
    return proxy | {"config": config_of(proxy) | {"engine": "envoy"}}


def divide(kind: str, proxy: Json, takes_hatches: bool, can_run_envoy: bool = True) -> ProxyChoice:
    """Decide whether a service needs the built-in proxy, Envoy or both, and whether it gets its own Envoy process.

    A proxy with escape hatches gets its own Envoy, because they rely on Consul's resource names. So does a gateway,
    because untrusted clients can overload it. `Expose.Checks` does not require Envoy: on a host without Envoy, checks
    connect to the application directly. A Lua script counts as an escape hatch.
    """
    listeners = (proxy, *(proxy.get("upstreams") or ()))
    envoys = [kind != SIDECAR or uses_envoy(proxy, listener) for listener in listeners]
    expose = proxy.get("expose", {})
    exposes = (
        bool(expose.get("paths") or (expose.get("checks") and can_run_envoy))
        and config_of(proxy).get("engine") != "builtin"
    )
    has_hatch = takes_hatches and any(is_escape_hatch(key) for listener in listeners for key in config_of(listener))
    has_hatch |= takes_hatches and any(
        one.name == LUA and one.listeners != API_GATEWAY for one in proxy.get(EXTENSIONS, ())
    )
    config = usable(PROXY, config_of(proxy))
    at_start = {
        key: config[key] for key in sorted(AT_START & config.keys()) if takes_hatches or not is_escape_hatch(key)
    }
    if kind == MESH:
        return ProxyChoice(at_start=at_start)
    replaces = takes_hatches and any(key.endswith("_listener_json") for one in listeners for key in config_of(one))
    return ProxyChoice(not all(envoys), any(envoys) or exposes, kind != SIDECAR or has_hatch, at_start, replaces)

"""Keep a request with content from passing as a CORS preflight.

RBAC sees only headers, and neither a chunked body nor one of HTTP/2 shows in them. So a Lua filter runs first. It waits
for the body of a request that looks like a preflight, and states its length, which `jwt_rules.IS_PREFLIGHT` tests.
"""

from collections.abc import Iterable

from rostra.agent.proxies.xds.shapes import extension, typed
from rostra.mesh.fields import Json

_FILTER = "rostra.preflights"
_SCRIPT = """
function envoy_on_request(handle)
  local headers = handle:headers()
  local may_be_preflight = headers:get(":method") == "OPTIONS" and headers:get("access-control-request-method")
  if not may_be_preflight or headers:get("content-length") or headers:get("upgrade") then
    return
  end
  local body = handle:body()
  if body and body:length() > 0 then
    handle:headers():replace("content-length", tostring(body:length()))
  end
end
"""


def http_filter() -> Json:
    """Return the filter, which runs only for routes that have `per_route`."""
    return extension("filters.http.lua.v3.Lua", clear_route_cache=False) | {"name": _FILTER, "disabled": True}


def per_route(requirements: Iterable[Json]) -> Json:
    """Return the `typed_per_filter_config` item that enables the filter if a JWT requirement admits preflights."""
    if not any("AllowPreflight" in one for one in requirements):
        return {}
    return {_FILTER: typed("filters.http.lua.v3.LuaPerRoute", source_code={"inline_string": _SCRIPT})}

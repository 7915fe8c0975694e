"""Compile the scripts of `builtin/lua`.

If a script in a listener does not load, Envoy rejects the listener, and with it every later change. So a wrapper
catches that error. To learn of the error, the agent also sends the script in an unused cluster, which Envoy rejects.
"""

import re
from hashlib import blake2b

from rostra.agent.proxies.xds.filters.executable_memory import JIT_OFF
from rostra.agent.proxies.xds.protections import protective_filter
from rostra.agent.proxies.xds.shapes import CLUSTERS, Compiled, extension, typed
from rostra.mesh.fields import Json
from rostra.mesh.kinds.extensions import Extension
from rostra.wire.conventions.refused_traffic import REFUSES_SOME, WARNING, Problem

#: Loading is limited, because it blocks Envoy's main thread. LuaJIT calls hooks only from its interpreter.
_LOAD = f"""
{JIT_OFF}
debug.sethook(function() error("Script: loading takes more than 100 million instructions", 0) end, "", 1e8)
local loaded, load_error = loadstring(source, "=Script")
if loaded then
  loaded, load_error = pcall(loaded)
end
debug.sethook()
if not loaded then
  envoy_on_request = nil
  envoy_on_response = nil
end
"""
_RAISE = "if not loaded then error(tostring(load_error), 0) end"
#: By itself, Envoy forwards a request for which the script raises an error. Older Envoys have no `stats`.
_FAIL_CLOSED = """
local on_request = envoy_on_request
local function count(handle, event)
  if handle.stats then
    handle:stats():counter(name .. "." .. event):inc()
  end
end
function envoy_on_request(handle)
  local succeeded, problem = loaded, load_error
  if on_request then
    pcall(count, handle, "calls")
    succeeded, problem = pcall(on_request, handle)
  end
  if not succeeded then
    pcall(count, handle, "failures")
    handle:logErr(tostring(problem))
    handle:respond({[":status"] = "500"}, "a required Lua script failed: see the log of Envoy")
  end
end
"""
#: The text with which Envoy introduces the error of a script.
LOAD_ERROR = "script load error: "
_HTTP_OPTIONS = "upstreams.http.v3.HttpProtocolOptions"


def name_of(script: Extension) -> str:
    """Return the name of the script's cluster, which is also the prefix of its counters."""
    text = f"{script.listeners} {script.is_required} {script.arguments['Script']}"
    return "lua_" + blake2b(text.encode(), digest_size=8).hexdigest()


def add_filter(compiled: Compiled, script: Extension) -> Json:
    """Add the cluster that tests whether the script loads, and return the script's HTTP filter."""
    quoted = re.sub(r'[\x00-\x1f"\\]', lambda found: f"\\{ord(found[0]):03}", script.arguments["Script"])
    loading = f'local name = "{name_of(script)}"\nlocal source = "{quoted}"{_LOAD}'
    filters = [_lua(loading + _RAISE), extension("filters.http.upstream_codec.v3.UpstreamCodec")]
    options = typed(_HTTP_OPTIONS, explicit_http_config={"http_protocol_options": {}}, http_filters=filters)
    cluster = {"type": "STATIC", "typed_extension_protocol_options": {f"envoy.extensions.{_HTTP_OPTIONS}": options}}
    compiled.add(CLUSTERS, name_of(script), cluster)
    return protective_filter(_lua(loading + _FAIL_CLOSED)) if script.is_required else _lua(loading)


def load_problem(script: Extension, rejection: str) -> Problem:
    """Describe a script whose cluster Envoy has rejected."""
    result = "every request gets 500" if script.is_required else "it is skipped"
    error = rejection.partition(LOAD_ERROR)[2]
    text = f"the {script.listeners} script of builtin/lua does not load, so {result}: {error}"
    return Problem(text, REFUSES_SOME if script.is_required else WARNING)


def _lua(source: str) -> Json:
    return extension("filters.http.lua.v3.Lua", default_source_code={"inline_string": source})

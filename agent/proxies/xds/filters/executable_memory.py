"""Adapt the operator's Lua and Wasm to an Envoy that may not create executable memory.

`rostra-proxies.service` sets `MemoryDenyWriteExecute=yes`. LuaJIT's compiler, its FFI callbacks and the Wasm compilers
do not report that as an error: they crash Envoy. So Lua is only interpreted there, and Wasm is refused.
"""

import base64
import mmap
import re
from typing import Any

#: A key of the node metadata, which is present if that Envoy may not create executable memory.
DENIED = "rostra_executable_memory_denied"
#: Lua that turns the JIT compiler off for good.
JIT_OFF = "jit.off()\njit.on = function() end\n"
#: LuaJIT has no switch for callbacks. Once all its slots are taken, a new callback raises an ordinary error.
_CALLBACKS_OFF = """pcall(function()
  local ffi = require("ffi")
  local callback = ffi.typeof("void (*)()")
  for _ = 1, 65536 do ffi.cast(callback, print) end
end)
"""
_WASM_INTERPRETERS = ("envoy.wasm.runtime.null", "envoy.wasm.runtime.wamr")
_WASM_REFUSED = (
    "Wasm needs executable memory, which Envoy's sandbox forbids: set MemoryDenyWriteExecute=no in a drop-in for the"
    " unit that runs the proxies, and restart that unit"
)


def is_denied() -> bool:
    """Return whether this process, and any program that it executes, may not create executable memory."""
    try:
        mmap.mmap(-1, 1, mmap.MAP_PRIVATE, mmap.PROT_WRITE | mmap.PROT_EXEC).close()
    except PermissionError:
        return True
    return False


def avoid(config: Any, type_url: str = "") -> Any:
    """Return a copy of Envoy configuration that needs no executable memory. Raises ValueError if there is none.

    `type_url` is the type of the enclosing extension.
    """
    if isinstance(config, list | tuple):
        return [avoid(item, type_url) for item in config]
    if not isinstance(config, dict):
        return config
    type_url = str(config.get("type_url") or config.get("typeUrl") or config.get("@type") or type_url)
    return dict(_adapt_field(key, value, type_url) for key, value in config.items())


def _adapt_field(key: str, value: object, type_url: str) -> tuple[str, object]:
    name = key.replace("_", "").lower()  # protobuf's JSON has two spellings
    if name == "filtercontext":  # data for a script
        return key, value
    is_wasm_vm = ".wasm." in type_url and name == "vmconfig"
    if is_wasm_vm and isinstance(value, dict) and value.get("runtime") not in _WASM_INTERPRETERS:
        raise ValueError(_WASM_REFUSED)
    if ".lua." in type_url and isinstance(value, str) and value:
        if name in ("inlinecode", "inlinestring"):
            return key, _interpreted("loadstring", value.encode())
        if name == "inlinebytes":
            return "inline_string", _interpreted("loadstring", base64.urlsafe_b64decode(value + "=="))
        if name == "filename":
            return "inline_string", _interpreted("loadfile", value.encode())
    return key, avoid(value, type_url)


def _interpreted(loader: str, argument: bytes) -> str:
    quoted = re.sub(rb'[^ -~]|["\\]', lambda found: b"\\%03d" % ord(found[0]), argument).decode()
    return f'{JIT_OFF}{_CALLBACKS_OFF}assert({loader}("{quoted}"))()'

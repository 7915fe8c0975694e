"""Make Envoy refuse a TLS handshake while the application is down, as `connect_proxy/application_probe.py` explains.

Envoy selects a filter chain before the handshake, so the probe is a Lua matcher in the `filter_chain_matcher`.
"""

import socket
import struct
from functools import cache
from importlib.resources import files
from ipaddress import ip_address

from rostra.agent.proxies.xds.chain_matchers import ALPN, PORT, matches
from rostra.agent.proxies.xds.shapes import Own, extension
from rostra.agent.proxies.xds.upstreams.clusters import fixed_addresses
from rostra.connect_proxy.snapshot import Address
from rostra.mesh.fields import Json
from rostra.runtime.network.targets import Targets


def refusal(own: Own, application: Address, protocol: str) -> Json:
    """Return a predicate for the connections to refuse, or {} if Envoy does not dial this address.

    A caller that offers HTTP by ALPN is not refused. It gets a response that names the cause, and retries the request.
    """
    hosts = [""] if application.path else fixed_addresses(Targets(own.targets), application.host)
    if not hosts or not (application.port or application.path):
        return {}
    conditions = [_is_down(own, host, application) for host in hosts]
    if protocol != "tcp":
        conditions.insert(0, {"not_matcher": matches(".*'(h2|http/1.1)'.*", ALPN)})
    return {"and_matcher": {"predicate": conditions}} if len(conditions) > 1 else conditions[0]


def error_file(scope: str) -> str:
    """Return the name of the file that a sidecar's probe touches in Envoy's directory if it fails with an error."""
    return f"{scope}probe-error"


def _is_down(own: Own, host: str, application: Address) -> Json:
    family, rest = _socket_address(host, application.port, application.path)
    escaped = "".join(f"\\{byte}" for byte in struct.pack("=H", family) + rest)
    file = "nil" if own.setting.is_started_by_hand else f'"{error_file(own.scope)}"'
    script = f'local FAMILY = {family:d}\nlocal ADDRESS = "{escaped}"\nlocal ERROR_FILE = {file}\n{_script()}'
    probe = extension("string_matcher.lua.v3.Lua", source_code={"inline_string": script})
    return {"single_predicate": {"input": PORT, "value_match": {"custom": probe}}}


def _socket_address(host: str, port: int, path: str) -> tuple[int, bytes]:
    """Return the family of a `struct sockaddr`, and its remaining fields."""
    if path:
        return socket.AF_UNIX, path.encode()
    if ":" in host:
        return socket.AF_INET6, struct.pack("!H4x16s4x", port, ip_address(host).packed)
    return socket.AF_INET, struct.pack("!H4s8x", port, ip_address(host).packed)


@cache
def _script() -> str:
    return files(__package__).joinpath("application_probe.lua").read_text()

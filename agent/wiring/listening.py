"""Builds the HTTP server and opens its listeners. Also has what all listeners share: TLS contexts, the implied IPv4
address, and error messages.
"""

import errno
import os
import ssl
from collections.abc import Awaitable, Callable
from functools import partial

from rostra.agent.api.routes import all_routes
from rostra.agent.cluster.membership.node_settings import data_dir
from rostra.agent.config import Config
from rostra.agent.config.tls import HTTPS, Listener
from rostra.agent.context import Agent
from rostra.agent.http.server.app import GRACE_S, HttpServer
from rostra.agent.process.reload import Reload
from rostra.agent.settings.local_socket import api_socket
from rostra.agent.wiring.lifetime import Lifetime
from rostra.agent.wiring.listener_tls import ListenerTls
from rostra.agent.wiring.own_node import OwnNode
from rostra.runtime.observability import conditions
from rostra.runtime.observability import log as logging
from rostra.wire.errors import Conflict
from rostra.wire.values.address import host_port

log = logging.get("agent")


async def tls_context(node: OwnNode, reload: Reload, listener: Listener) -> ssl.SSLContext:
    """Return the TLS context of a listener. A reload updates its certificates."""
    identity = None if node.config.dev else await node.load_identity()
    tls = ListenerTls(listener, node.config, identity, node.auto_encrypt)
    reload.parts.append(tls.follow)
    return tls.context


async def add_ipv4(config: Config, name: str, listen: Callable[[str], Awaitable[object]]) -> None:
    """Listen on 0.0.0.0 if the `::` in `addresses.NAME` implies it.

    A failure is only reported, because another program may have the IPv4 port.
    """
    if f"{name}_addrs" not in config.implied_ipv4:
        return
    try:
        await listen("0.0.0.0")
    except (OSError, Conflict) as e:
        remedy = f'Free the port, or list IPv4 addresses beside "::" in addresses.{name}. Then restart the agent.'
        conditions.report(f"addresses.{name} on IPv4", f'"::" serves only IPv6: {e}', remedy)


def listen_error(error: OSError, port_flag: str, address_flag: str) -> str:
    """Return why an address cannot be listened on, and the setting that changes it."""
    reason = os.strerror(error.errno) if error.errno and error.errno > 0 else str(error)
    is_of_address = error.errno in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)
    return f"{reason}; change it with {address_flag if is_of_address else port_flag}"


def build_http(lifetime: Lifetime, agent: Agent, reload: Reload) -> HttpServer:
    http = HttpServer(agent, routes=all_routes())
    reload.parts.append(http.follow)
    # Stopped after HTTP and before the server process, so that no task looks for a process that is exiting.
    lifetime.stop_steps.append(("background tasks", lambda: lifetime.tasks.stop(0.5)))
    lifetime.stop_steps.append(("http", lambda: http.close(GRACE_S)))
    lifetime.finish_steps.append(("http", http.finish_writes))
    return http


async def serve_http(node: OwnNode, http: HttpServer, reload: Reload) -> tuple[str, str]:
    """Start the HTTP listeners. Return two URLs of the HTTP API.

    The first is the ordinary URL. The second is for clients that send the agent's own tokens: it names the Unix
    socket in the data directory if there is one, and otherwise equals the first.
    """
    url = await _listen_http(node, http)
    own = await _listen_local_socket(node, http) or url
    if node.config.https_port >= 0:
        await _listen_https(node, http, reload)
    return url, own


async def _listen_http(node: OwnNode, http: HttpServer) -> str:
    """Listen on every HTTP address. Return the URL at which local proxies reach the API."""
    config = node.config
    own = ""
    for host in config.http_addrs or config.client_addrs:
        try:
            if host.startswith("unix://"):
                owner = (config.unix_user, config.unix_group)
                await http.listen_unix(host.removeprefix("unix://"), mode=int(config.unix_mode, 8), owner=owner)
                own = own or host
            elif config.http_port >= 0:
                bound, port = await http.listen_tcp(host, config.http_port)
                reach = {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(bound, bound)
                own = own or f"http://{host_port(reach, port)}"
        except OSError as e:
            place = host if host.startswith("unix://") else f"{host}:{config.http_port}"
            flags = ("addresses.http", "addresses.http") if host == place else ("-http-port or ports.http", "-client")
            raise Conflict(f"cannot listen for HTTP on {place}: {listen_error(e, *flags)}") from None
    await add_ipv4(node.config, "http", partial(http.listen_tcp, port=config.http_port))
    return own


async def _listen_local_socket(node: OwnNode, http: HttpServer) -> str:
    """Serve the HTTP API on a Unix socket in the data directory. Return its URL, or "" if that is not possible.

    Clients can safely send tokens to this socket. The TCP port is less safe: while the agent is down, any local
    user could listen on the port and collect tokens.
    """
    directory = data_dir(node.config)
    if not directory:
        return ""
    path = api_socket(directory)
    try:
        await http.listen_unix(str(path), mode=0o600)
    except OSError as e:  # the path may be too long for a socket
        log.warn(
            "cannot open the local socket; proxies and plays must use the HTTP port", socket=str(path), error=str(e)
        )
        return ""
    return f"unix://{path}"


async def _listen_https(node: OwnNode, http: HttpServer, reload: Reload) -> None:
    config = node.config
    context = await tls_context(node, reload, HTTPS)
    listen = partial(http.listen_tcp, port=config.https_port, tls=context, handshake_s=config.https_handshake_s)
    for host in config.https_addrs:
        try:
            await listen(host)
        except OSError as e:
            why = listen_error(e, "-https-port or ports.https", "addresses.https")
            raise Conflict(f"cannot listen for HTTPS on {host}:{config.https_port}: {why}") from None
    await add_ipv4(node.config, "https", listen)

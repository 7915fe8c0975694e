"""Reach this host's agent through its files, which only root and the agent's user may read."""

import os
from urllib.parse import urlsplit

from rostra.cli.command import Call, Flag
from rostra.cli.errors import Failed
from rostra.runtime.clients.client_settings import address_from

TYPE_CHECKING = False
if TYPE_CHECKING:
    from rostra.agent.cluster.access.tokens import Tokens
    from rostra.agent.config import Config

CONFIG_DIR = "/etc/rostra.d"
SOCKET_FLAG = f"-http-addr=unix://DATA_DIR/agent.sock unless the agent's configuration is in {CONFIG_DIR}"
CONFIG_DIR_FLAG = Flag(
    "config-dir", f"The agent's configuration. If no token is given, the service's is used. Default: {CONFIG_DIR}."
)


def with_own_token(call: Call, service: str) -> Call:
    """Return a call that uses the agent's Unix socket and the token with which the agent registers `service`.

    Return `call` itself if it has a token or names another agent, or if this user may not read the agent's files.
    """
    given = call.flags.get("config-dir")
    if call.client.secret or not (given or _has_configuration()):
        return call
    from rostra.agent.config.in_force import read_configuration

    config, problems, _ = read_configuration([f"-config-dir={given or CONFIG_DIR}"])
    if config is None and given:
        raise Failed(f"cannot use -config-dir: {'; '.join(problems)}")
    if config is None or not config.acl_enabled or not (address := _socket_of(config, call)):
        return call
    return Call({**call.flags, "http-addr": address, "token": _token_of(config, service)}, call.args, call.given)


def as_root(call: Call) -> Call:
    """Return a call that uses the agent's Unix socket, on which root needs no token to act on this host.

    Return `call` itself for another user or agent.
    """
    if os.geteuid() != 0 or call.client.address.startswith("unix://") or not _has_configuration():
        return call
    from rostra.agent.config.in_force import read_configuration

    config = read_configuration([f"-config-dir={CONFIG_DIR}"])[0]
    if config is None or not (address := _socket_of(config, call)):
        return call
    return Call({**call.flags, "http-addr": address}, call.args, call.given)


def _has_configuration() -> bool:
    """Return whether this user finds any file in CONFIG_DIR. Without one, the slow loader need not be imported."""
    try:
        return bool(os.listdir(CONFIG_DIR))
    except OSError:
        return False


def _socket_of(config: Config, call: Call) -> str:
    """Return the address of the agent's socket, or "" if it is unusable or the call names another agent."""
    from rostra.agent.settings.local_socket import api_socket
    from rostra.runtime.network.listeners import listens

    socket = api_socket(config.data_dir)
    address = f"unix://{socket}"
    has_address = call["http-addr"] or address_from(os.environ)
    if has_address and call.client.address != address and not is_address_of(config, call.client.address):
        return ""
    return address if os.access(socket, os.W_OK) and listens(socket) else ""


def _token_of(config: Config, service: str) -> str:
    tokens = load_tokens(config)
    names = {service, service.removesuffix("-sidecar-proxy")}
    for definition in config.services:
        if names & {definition.value["name"], definition.value.get("id")}:
            return tokens.of_service(str(definition.value.get("token", "")), from_file=True)
    return tokens.default or tokens.agent


def is_address_of(config: Config, url: str) -> bool:
    """Return whether the agent of this configuration serves its API at this URL."""
    from rostra.cli.commands.shared.local_listener import serves

    if url.startswith("unix://"):
        return False  # it is used as given
    is_tls = url.startswith("https://")
    hosts, port = (config.https_addrs, config.https_port) if is_tls else (config.http_addrs, config.http_port)
    try:
        parts = urlsplit(url)
        return (parts.port or (443 if is_tls else 80)) == port and serves(hosts, parts.hostname or "")
    except OSError, ValueError:
        return False


def load_tokens(config: Config) -> Tokens:
    """Load the agent's tokens from its configuration and data directory."""
    from pathlib import Path

    from rostra.agent.cluster.access.tokens import Tokens
    from rostra.agent.cluster.membership.node_settings import keeps_tokens
    from rostra.wire.errors import RostraError

    try:
        tokens = Tokens(Path(config.data_dir) if keeps_tokens(config) else None)
    except RostraError:  # `rostra doctor` reports it
        tokens = Tokens()
    tokens.follow(config)
    return tokens

"""Reach this host's agent through its files, which only root and the agent's user may read."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from rostra.cli.command import Call, Flag
from rostra.cli.errors import Failed
from rostra.runtime.client_settings import address_from
from rostra.wire.errors import RostraError

if TYPE_CHECKING:
    from rostra.agent.cluster.tokens import Tokens
    from rostra.agent.config import Config

CONFIG_DIR = "/etc/rostra.d"
CONFIG_DIR_FLAG = Flag(
    "config-dir", f"The agent's configuration. If no token is given, the service's is used. Default: {CONFIG_DIR}."
)


def with_own_token(call: Call, service: str) -> Call:
    """Return a call that uses the agent's Unix socket and the token with which the agent registers `service`.

    Return `call` itself if it has a token or names another agent, or if this user may not read the agent's files.
    """
    given = call.flags.get("config-dir")
    if call.client.secret or not (given or os.access(CONFIG_DIR, os.R_OK)):
        return call
    from rostra.agent.cluster.node_settings import api_socket
    from rostra.agent.doctor.examine import read_configuration
    from rostra.agent.doctor.host import listens

    config, problems, _ = read_configuration([f"-config-dir={given or CONFIG_DIR}"])
    if config is None and given:
        raise Failed(f"cannot use -config-dir: {'; '.join(problems)}")
    if config is None or not config.acl_enabled:
        return call
    socket = api_socket(config.data_dir)
    own_address = f"unix://{socket}"
    has_address = call["http-addr"] or address_from(os.environ)
    if has_address and call.client.address != own_address and not is_address_of(config, call.client.address):
        return call
    if not (os.access(socket, os.W_OK) and listens(socket)):
        return call
    return Call({**call.flags, "http-addr": own_address, "token": _token_of(config, service)}, call.args, call.given)


def _token_of(config: Config, service: str) -> str:
    tokens = load_tokens(config)
    names = {service, service.removesuffix("-sidecar-proxy")}
    for definition in config.services:
        if names & {definition.value["name"], definition.value.get("id")}:
            return tokens.of_service(str(definition.value.get("token", "")), from_file=True)
    return tokens.default or tokens.agent


def is_address_of(config: Config, url: str) -> bool:
    """Return whether the agent of this configuration serves its API at this URL."""
    from rostra.agent.doctor.host import serves

    if url.startswith("unix://"):
        return False  # it is used as given
    is_tls = url.startswith("https://")
    hosts, port = (config.https_addrs, config.https_port) if is_tls else (config.http_addrs, config.http_port)
    try:
        parts = urlsplit(url)
        return (parts.port or (443 if is_tls else 80)) == port and serves(hosts, parts.hostname or "")
    except (OSError, ValueError):
        return False


def load_tokens(config: Config) -> Tokens:
    """Load the agent's tokens from its configuration and data directory."""
    from rostra.agent.cluster.node_settings import keeps_tokens
    from rostra.agent.cluster.tokens import Tokens

    try:
        tokens = Tokens(Path(config.data_dir) if keeps_tokens(config) else None)
    except RostraError:  # `rostra doctor` reports it
        tokens = Tokens()
    tokens.follow(config)
    return tokens

"""The checks that a node runs before it starts. `rostra doctor` and `rostra validate` run them too."""

from __future__ import annotations

import os
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from rostra.agent.cluster.access.tokens import Tokens
from rostra.agent.cluster.membership.node_settings import FOUNDING_KEY, check_can_enrol, data_dir, keeps_tokens
from rostra.agent.config import Config
from rostra.runtime.tls.identity import check_certificate, check_identity, describe_lapse, has_lapsed, read_expiry
from rostra.runtime.tls.secret import is_loopback, local_secret_path, parse_secrets
from rostra.wire.errors import BadRequest
from rostra.wire.values.address import is_own_address

ATTACHMENT_FILE = "consul-agent.json"


def check_secrets(config: Config) -> None:
    """Raise BadRequest if `encrypt` or `join_token` has a value with which no node starts."""
    parse_secrets(config.encrypt.reveal().split(","))
    if data_dir(config) and config.join_token.reveal():
        from rostra.runtime.tls.join_token import parse_join_token

        parse_join_token(config.join_token.reveal())


def obstacles_on_this_host(config: Config) -> Iterator[str]:
    """Yield why a valid configuration would not start here and now. Another host, or a flag, may make up for it."""
    for check in (partial(check_bind, config.bind_addr), partial(check_can_enrol, config)):
        try:
            check()
        except BadRequest as error:
            yield error.message
        except PermissionError:
            continue  # this user cannot read the data directory


def check_bind(host: str) -> None:
    """Raise BadRequest if `host` is not an address of this machine.

    This is checked early, because startup would otherwise fail with a misleading error about a missing secret.
    """
    if not is_own_address(host):
        raise BadRequest(f"-bind: {host} is not an address of this host: choose one that `ip address` shows")


def check_agent_data(config: Config) -> None:
    """Raise RostraError, with a path and a remedy, if a file keeps the agent from starting. Changes nothing."""
    if not data_dir(config):
        return
    directory = Path(config.data_dir)
    if not config.server:  # a server cannot get a new identity, so the server process has other remedies
        check_identity(directory, config.node_id)
    check_trust(config)
    if keeps_tokens(config):
        Tokens(directory)
    if (directory / ATTACHMENT_FILE).exists():
        from rostra.agent.front.attachment import Attachment

        Attachment.load(directory / ATTACHMENT_FILE)


def check_trust(config: Config) -> None:
    """Check the node's certificate and trusted CAs, which the agent and the server process share."""
    if data_dir(config):
        has_token = bool(config.join_token.reveal())
        lapse = lapse_message(config)
        check_certificate(Path(config.data_dir), has_secret=_has_secret(config), has_token=has_token, lapse=lapse)


def lapse_message(config: Config) -> str:
    """Return why and how a node with a lapsed certificate must join again, or "" if it need not."""
    if config.server and os.path.isdir(Path(config.data_dir, "server", "raft")):
        return ""  # the server process renews the certificate from the CA in its state
    expires_at = read_expiry(config.data_dir)
    if expires_at is None or not has_lapsed(expires_at):
        return ""
    return ". ".join(describe_lapse(config.node_name, expires_at, is_server=config.server))


def _has_secret(config: Config) -> bool:
    if config.encrypt.reveal() or Path(config.data_dir, FOUNDING_KEY).exists():
        return True
    return is_loopback(config.bind_addr) and local_secret_path().exists()

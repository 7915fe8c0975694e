"""The checks that a node runs before it starts. `rostra doctor` and `rostra validate` run them too."""

import grp
import os
import pwd
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path

from rostra.agent.cluster.membership.node_settings import FOUNDING_KEY, check_can_enrol, data_dir, keeps_tokens
from rostra.agent.config import Config
from rostra.agent.config.problems import Problem
from rostra.runtime.tls.identity import check_certificate, check_identity, describe_lapse, has_lapsed, read_expiry
from rostra.runtime.tls.secret import is_loopback, local_secret_path, parse_secrets
from rostra.wire.errors import BadRequest
from rostra.wire.values.address import is_own_address

ATTACHMENT_FILE = "consul-agent.json"
_FOREIGN = "is not an address of this host: choose one that `ip address` shows"


def check_secrets(config: Config) -> None:
    """Raise BadRequest if `encrypt` or `join_token` has a value with which no node starts."""
    try:
        parse_secrets(config.encrypt.reveal().split(","))
    except BadRequest as error:
        raise BadRequest(_at(config, "encrypt", error.message.removeprefix("encrypt: "))) from None
    if data_dir(config) and config.join_token.reveal():
        from rostra.runtime.tls.join_token import parse_join_token

        try:
            parse_join_token(config.join_token.reveal())
        except BadRequest as error:
            raise BadRequest(_at(config, "join_token", error.message)) from None


def obstacles_on_this_host(config: Config) -> Iterator[str]:
    """Yield why a valid configuration would not start here and now. Another host, or a flag, may make up for it."""
    for check in (partial(check_bind, config), partial(check_can_enrol, config)):
        try:
            check()
        except BadRequest as error:
            yield error.message
        except PermissionError:
            continue  # this user cannot read the data directory
    yield from _foreign_addresses(config)
    yield from _unknown_socket_owners(config)
    with suppress(OSError):  # this user may not search a directory
        yield from _unusable_paths(config)


def check_bind(config: Config) -> None:
    """Raise BadRequest if `bind_addr` is not an address of this machine.

    This is checked early, because startup would otherwise fail with a misleading error about a missing secret.
    """
    if not is_own_address(config.bind_addr):
        raise BadRequest(_at(config, "bind_addr", f"{config.bind_addr} {_FOREIGN}"))


def check_agent_data(config: Config) -> None:
    """Raise RostraError, with a path and a remedy, if a file keeps the agent from starting. Changes nothing."""
    if not data_dir(config):
        return
    directory = Path(config.data_dir)
    if not config.server:  # a server cannot get a new identity, so the server process has other remedies
        check_identity(directory, config.node_id)
    check_trust(config)
    if keeps_tokens(config):
        from rostra.agent.cluster.access.tokens import Tokens  # it imports asyncio, which `validate` does not need

        Tokens(directory)
    if (directory / ATTACHMENT_FILE).exists():
        from rostra.agent.migration.attachment import Attachment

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


def _at(config: Config, key: str, message: str) -> str:
    """Return `message` after the place that sets `key`: a position in a file, or a flag."""
    return str(Problem(*dict(config.origins).get(key, ("", key)), message))


def _listen_addresses(config: Config) -> list[tuple[str, str]]:
    """Return each address on which the agent listens, apart from `bind_addr`, with the key that sets it."""
    found = [("serf_lan", config.join_addr)] if config.join_addr else []
    for name, hosts, port in (
        ("http", config.http_addrs, config.http_port),
        ("https", config.https_addrs, config.https_port),
        ("dns", config.dns_addrs, config.dns_port),
        ("grpc", config.grpc_addrs, config.grpc_port),
        ("grpc_tls", config.grpc_tls_addrs, config.grpc_tls_port),
    ):
        for host in hosts:
            if port >= 0 or (name == "http" and host.startswith("unix://")):
                found.append(("client_addr" if host in config.client_addrs else f"addresses.{name}", host))
    return list(dict.fromkeys(found))


def _foreign_addresses(config: Config) -> Iterator[str]:
    for key, host in _listen_addresses(config):
        if not host.startswith("unix://") and host != config.bind_addr and not is_own_address(host):
            yield _at(config, key, f"{host} {_FOREIGN}")


def _unknown_socket_owners(config: Config) -> Iterator[str]:
    if not any(host.startswith("unix://") for host in config.http_addrs):
        return
    for what, name, look_up in (("user", config.unix_user, pwd.getpwnam), ("group", config.unix_group, grp.getgrnam)):
        try:
            if name and not name.isdecimal():
                look_up(name)
        except KeyError, ValueError:
            yield _at(config, f"unix_sockets.{what}", f'this host has no {what} "{name}"')


def _unusable_paths(config: Config) -> Iterator[str]:
    """Yield why the data directory, the pid file or a Unix socket cannot be created."""
    directory = Path(data_dir(config))
    created = (directory, *directory.parents)  # the agent creates these first
    for path in created:
        if path.exists() and not path.is_dir():
            yield _at(config, "data_dir", f"{path} is not a directory")
    listeners = _listen_addresses(config)
    sockets = [(key, Path(host.removeprefix("unix://"))) for key, host in listeners if host.startswith("unix://")]
    pid_files = [("pid_file", Path(config.pid_file))] if config.pid_file else []
    for key, path in (*sockets, *pid_files):
        if not path.parent.is_dir() and path.parent.absolute() not in created:
            yield _at(config, key, f"{path.parent} is not a directory")
    for key, path in sockets:
        if path.exists() and not path.is_socket():
            yield _at(config, key, f"{path} exists, and is not a socket")


def _has_secret(config: Config) -> bool:
    if config.encrypt.reveal() or Path(config.data_dir, FOUNDING_KEY).exists():
        return True
    return is_loopback(config.bind_addr) and local_secret_path().exists()

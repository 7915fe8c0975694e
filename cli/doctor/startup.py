"""Runs the startup checks of the agent and of the server process, without changing a file."""

from pathlib import Path

from rostra.agent.config import Config
from rostra.agent.startup_checks import check_agent_data
from rostra.cli.doctor import host
from rostra.runtime.storage.data_directory import check_access, check_format
from rostra.runtime.tls.identity import admits_by_secret, has_certificate, trusts_enrolment_ca
from rostra.wire.errors import RostraError


def format_problem(config: Config) -> str:
    """Return why this version cannot use the layout of the data directory, or ""."""
    try:
        for directory in _locked_directories(config):
            check_format(directory)
    except RostraError as error:
        return error.message
    return ""


def files_problem(config: Config) -> str:
    """Return the error about a file that would stop the node's next start, or ""."""
    root = Path(config.data_dir)
    user = host.owner(config.data_dir)
    if user is None:
        return ""
    try:
        for directory in _locked_directories(config):
            check_access(root, directory, user.uid)
        check_agent_data(config)
        if config.server:
            from rostra.server.startup_checks import check_raft_log, check_server_data

            incarnation = check_server_data(
                root, config.node_id, config.node_name, stop_on_divergence=config.stop_on_divergence
            )
            if host.holder(root / "server" / "lock") is None:  # a running server changes these files
                check_raft_log(root, config.node_name, incarnation)
    except RostraError as error:
        return error.message
    return ""


def trusts_secret(config: Config) -> bool:
    """Return whether this node trusts the holders of the shared secret. Raises UnusableData."""
    from rostra.agent.cluster.membership.node_settings import FOUNDING_KEY

    root = Path(config.data_dir)
    if not has_certificate(root):
        return bool(config.encrypt.reveal())
    if config.encrypt.reveal():
        return admits_by_secret(root)
    # The secret may be on the agent's command line. The one that a first server makes for itself is not shared.
    return trusts_enrolment_ca(root) and not (root / FOUNDING_KEY).exists()


def other_servers(config: Config) -> list[str]:
    """Return the "host:port" of the other servers that this server knows."""
    from rostra.server.startup_checks import stored_peers

    return stored_peers(Path(config.data_dir))


def _locked_directories(config: Config) -> list[Path]:
    root = Path(config.data_dir)
    return [root, root / "server"] if config.server else [root]

"""Read the configuration under which this host's agent runs, for the commands that examine or call that agent."""

from collections.abc import Sequence

from rostra.agent.config.access import under_policy
from rostra.agent.config.loading import load
from rostra.agent.config.problems import ConfigErrors
from rostra.agent.settings.table import Config
from rostra.runtime.storage.stored_policy import read_policy


def read_configuration(argv: Sequence[str]) -> tuple[Config | None, tuple[str, ...], str]:
    """Load the agent's configuration. Return (configuration, errors, TLS error).

    If the configuration is invalid, return None with its errors. If it is valid once the TLS ports are disabled, return
    it with those ports disabled, and describe the problem in the TLS error.
    """
    try:
        return _in_force(load(argv)), (), ""
    except ConfigErrors as e:
        problems = tuple(map(str, e.problems))
    try:  # an unusable certificate must not block the other tests
        return _in_force(load([*argv, "-https-port=-1", "-grpc-tls-port=-1"])), (), "; ".join(problems)
    except ConfigErrors:
        return None, problems, ""


def _in_force(config: Config) -> Config:
    """Add the servers' access policy, as the agent has stored it."""
    return under_policy(config, read_policy(config.data_dir)) if config.data_dir and not config.dev else config

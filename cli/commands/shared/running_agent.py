"""Connects to the agent that runs on this host, which may be of an earlier release than this program."""

import os
import re
from typing import TYPE_CHECKING

from rostra.cli.api import Client, path
from rostra.cli.commands.shared.local_agent import load_tokens
from rostra.cli.errors import Failed
from rostra.runtime.clients.client_settings import choose_token
from rostra.runtime.parsing.inputs import InputError

if TYPE_CHECKING:
    from rostra.agent.config import Config

#: An agent of an earlier release has other defaults, and admits nodes that this release refuses.
SINCE = (0, 8)
ANSWER_S = 2.0


def own_agent(config: Config, token: str) -> tuple[Client | None, bool]:
    """Return a client for this host's agent, and whether that runs an earlier release. It uses the private socket."""
    from rostra.agent.settings.local_socket import api_socket

    socket = api_socket(config.data_dir)
    if not os.access(socket, os.W_OK):
        return None, False
    client = Client(f"unix://{socket}")
    client.timeout_s = ANSWER_S
    client.notes_filtering = False
    try:
        version = str(client.get(path("agent", "version")).get("Rostra", ""))
    except Failed:
        return None, False
    is_earlier = tuple(map(int, re.findall(r"\d+", version)[:2])) < SINCE
    return client.with_token(token or _token_of_environment() or load_tokens(config).agent), is_earlier


def _token_of_environment() -> str:
    try:
        return choose_token(os.environ, "", "").secret
    except InputError:
        return ""  # what the agent's token cannot read is then reported

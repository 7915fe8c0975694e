"""The lists of all commands and queries of the state machine, and their decoders.

Only servers may propose a `ServerCommand`, which concerns the cluster itself. `EDGE_COMMANDS` lists the other commands,
which agents may send.
"""

from __future__ import annotations

from rostra.server.state.tables import Tables
from rostra.wire.codec import Vocabulary
from rostra.wire.own_server import OwnServer

COMMANDS = Tables.commands
QUERIES = Tables.queries
EDGE_COMMANDS = tuple(command for command in COMMANDS if not getattr(command, "servers_only", False))
#: By kind: the commands that are meant for the server on the sending agent's host.
OWN_SERVER_COMMANDS: dict[str, OwnServer] = {
    vars(command)["kind"]: command.own_server for command in COMMANDS if hasattr(command, "own_server")
}

COMMAND_VOCABULARY = Vocabulary(COMMANDS)
EDGE_VOCABULARY = Vocabulary(EDGE_COMMANDS)
QUERY_VOCABULARY = Vocabulary(QUERIES)

"""The decoders of every command and query that a resource declares.

Only servers propose `ServerCommand` commands, which concern the cluster itself. Agents may send the others,
`EDGE_COMMANDS`.
"""

from __future__ import annotations

from rostra.server.state.tables import Tables
from rostra.wire.codec import Vocabulary

COMMANDS, QUERIES = Tables.commands, Tables.queries
EDGE_COMMANDS = tuple(command for command in COMMANDS if not getattr(command, "servers_only", False))

COMMAND_VOCABULARY = Vocabulary(COMMANDS)
EDGE_VOCABULARY = Vocabulary(EDGE_COMMANDS)
QUERY_VOCABULARY = Vocabulary(QUERIES)

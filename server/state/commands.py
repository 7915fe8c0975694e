"""The vocabularies of the log and of reads: every command and every query that a resource declares.

Commands `OfServers` are proposed by servers about the cluster itself. The others, `EDGE_COMMANDS`, come from agents.
"""

from __future__ import annotations

from rostra.server.state.tables import Tables
from rostra.wire.codec import Vocabulary

COMMANDS, QUERIES = Tables.commands, Tables.queries
EDGE_COMMANDS = tuple(command for command in COMMANDS if not getattr(command, "servers_only", False))

COMMAND_VOCABULARY = Vocabulary(COMMANDS)
EDGE_VOCABULARY = Vocabulary(EDGE_COMMANDS)
QUERY_VOCABULARY = Vocabulary(QUERIES)

"""The lists of all commands and queries of the state machine, and their decoders.

Only servers may propose a `ServerCommand`, which concerns the cluster itself. `EDGE_COMMANDS` lists the other commands,
which agents may send.
"""

from rostra.server.state.tables import Tables
from rostra.wire.codec import Vocabulary

COMMANDS = Tables.commands
QUERIES = Tables.queries
EDGE_COMMANDS = tuple(command for command in COMMANDS if not getattr(command, "servers_only", False))

COMMAND_VOCABULARY = Vocabulary(COMMANDS)
EDGE_VOCABULARY = Vocabulary(EDGE_COMMANDS)
QUERY_VOCABULARY = Vocabulary(QUERIES)

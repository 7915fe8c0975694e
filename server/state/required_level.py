"""Requirements of commands and their fields: a minimum feature level, and for some the sender's own server.

This module is separate from `commands.py`, so that an agent can import it without building that module's decoders.
"""

from rostra.server.state.key_value.txn import LOOKS
from rostra.server.state.tables import Tables
from rostra.wire.feature_level import Needs
from rostra.wire.own_server import OwnServer

NEEDS = Needs((*Tables.commands, *LOOKS))
#: By kind: the commands that are meant for the server on the sending agent's host.
OWN_SERVER_COMMANDS: dict[str, OwnServer] = {
    vars(command)["kind"]: command.own_server for command in Tables.commands if hasattr(command, "own_server")
}

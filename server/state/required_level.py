"""The minimum cluster feature level that each command, and each of its fields, requires.

This module is separate from `commands.py`, so that an agent can import it without building that module's decoders.
"""

from __future__ import annotations

from rostra.server.state.tables import Tables
from rostra.server.state.txn import LOOKS
from rostra.wire.feature_level import Needs

NEEDS = Needs((*Tables.commands, *LOOKS))

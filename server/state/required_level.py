"""The minimum feature level of each command and field.

It is separate from `commands.py`, whose decoders an agent does not need.
"""

from __future__ import annotations

from rostra.server.state.tables import Tables
from rostra.server.state.txn import LOOKS
from rostra.wire.feature_level import Needs

NEEDS = Needs((*Tables.commands, *LOOKS))

"""The phase of an outage that the stored state has followed, and the age limit of stored results."""

import time
from collections.abc import Callable
from typing import NamedTuple

from msgspec import Struct

from rostra.agent.cluster.contact import Phase
from rostra.agent.offline.record import Record
from rostra.runtime.clocks.timestamps import show_time
from rostra.wire.values.durations import SECOND, format_duration

RETURN_REMEDY = "Bring the servers back. If this host's clock is wrong, correct it."
#: A service or token that was used this recently is not replaced by a new one.
IN_USE_S = 1200.0


class Outage(Struct):
    """Facts that the stored state's parts share. `OfflineState.poll` updates them with the results in use."""

    #: The latest `Contact.phase`. It stops at `CUT_OFF` if the agent stores nothing, or has never been in a cluster.
    phase: Phase = Phase.FAILING_OVER
    now: Callable[[], float] = time.time
    #: True from `Phase.OUTAGE` until the catalog has this host's services and checks again.
    has_unsynced_changes: bool = False

    def age_s(self, record: Record) -> float:
        """Return the age of a record. One from the future has an age too, so that a reset clock revives nothing."""
        return abs(self.now() - record.confirmed_at)


class AgeLimit(NamedTuple):
    """The greatest age at which a record is used, and the setting that says so."""

    seconds: float
    setting: str = "offline_start.max_age"

    def explain(self, confirmed_at: float) -> str:
        limit = format_duration(int(self.seconds * SECOND))
        return f"no server responds, and the state stored at {show_time(confirmed_at)} is past {self.setting} ({limit})"

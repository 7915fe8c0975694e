"""The agent's contact with the servers, and the age limit of stored results."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple

from rostra.agent.offline.record import Record
from rostra.runtime.wall_clock import show_time
from rostra.wire.durations import SECOND, format_duration

RETURN_REMEDY = "Bring the servers back. If this host's clock is wrong, correct it."


@dataclass(slots=True)
class Outage:
    """The agent's contact with the servers. Both flags are false while it connects or fails over."""

    is_offline: bool = False
    has_leader: bool = False
    now: Callable[[], float] = time.time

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

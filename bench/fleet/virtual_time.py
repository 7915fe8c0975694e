"""Puts the virtual clock in the place of this process's own. That has to happen before the product is imported."""

from __future__ import annotations

import sys
import time
from typing import Any


class Hands:
    """`world` is a `tests.sim.world.World` once there is one."""

    world: Any = None


def install() -> None:
    assert "rostra.wire.scheduler" not in sys.modules
    time.monotonic = lambda: Hands.world.now if Hands.world is not None else 0.0
    time.perf_counter = _fine


def _fine() -> float:
    """It goes on within a turn of a server's loop, by what that turn has cost so far."""
    running = Hands.world.running if Hands.world is not None else None
    return time.monotonic() if running is None else running.perf()

"""Replaces this process's clock with the virtual clock. This must happen before Rostra is imported."""

import sys
import time
from typing import Any


class Hands:
    """Holds the `tests.sim.world.World` that provides the time, once it exists."""

    world: Any = None


def install() -> None:
    assert "rostra.wire.transport.scheduler" not in sys.modules
    time.monotonic = lambda: Hands.world.now if Hands.world is not None else 0.0
    time.perf_counter = _fine


def _fine() -> float:
    """Return the virtual time, including what the current loop iteration has cost so far."""
    running = Hands.world.running if Hands.world is not None else None
    return time.monotonic() if running is None else running.perf()

"""Prepares each Rostra process for the churn test. Put this folder on PYTHONPATH, and set `$CHURN_DIR`."""

import gc
import os
from asyncio.selector_events import _SelectorSocketTransport

import census
import low_limits
import rostra_planted


def lose_connection(transport, error, original=_SelectorSocketTransport._call_connection_lost):
    """Break the cycle that early releases of Python 3.11 leave. These transports die young, so an agent frees them."""
    original(transport, error)
    transport._read_ready_cb = None


_SelectorSocketTransport._call_connection_lost = lose_connection
# A large process never scans its old objects, so no collection may hide a cycle. Frozen objects could not be counted.
gc.disable()
gc.collect = gc.freeze = lambda *_: 0
low_limits.install(rostra_planted.plant)
census.serve(f"{os.environ['CHURN_DIR']}/{os.getpid()}.census")

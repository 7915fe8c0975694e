"""Prepares each Rostra process for the churn test. Put this folder on PYTHONPATH, and set `$CHURN_DIR`."""

import gc
import os

import census
import low_limits
import rostra_planted

# A large process never scans its old objects, so no collection may hide a cycle. Frozen objects could not be counted.
gc.disable()
gc.collect = gc.freeze = lambda *_: 0
low_limits.install(rostra_planted.plant)
census.serve(f"{os.environ['CHURN_DIR']}/{os.getpid()}.census")

"""Shortens Rostra's slow timers, so that they fire during a torture test. Put this folder on PYTHONPATH.

The deadlines of locks and elections stay as they are. `SETTINGS` has the timers that users can configure.
Envoy also rejects what `tests/support/rejecting` names.
"""

import runpy
import subprocess
import sys
from functools import partial
from importlib.machinery import PathFinder
from pathlib import Path

LEAF_TTL_S = 300
SETTINGS = {
    "proxy": {"drain_timeout": "5s"},
    "offline_start": {"mesh": True},  # leaves are then renewed early, and so outlast every outage of a round
}
SERVER_SETTINGS = {
    "reconnect_timeout": "20s",
    "autopilot": {"server_stabilization_time": "2s"},
    # From the start: a root stays trusted for the longest lifetime that its leaves may have had.
    "connect": {"ca_config": {"leaf_cert_ttl": f"{LEAF_TTL_S}s"}},
}
#: By module: each name, and a function from its value to the shorter one. A name that is gone stops the process.
SHORTENED = {
    "rostra.server.leader.duties": {"TOMBSTONE_S": lambda _: 15.0, "NOTED_EVERY_S": lambda _: 2.0},
    "rostra.server.raft.snapshotting": {
        "Limits": lambda limits: partial(limits, snapshot_log_bytes=2 << 20, segment_bytes=1 << 20)
    },
    "rostra.server.ca.settings": {"_HOUR_S": lambda _: 60},  # the shortest LeafCertTTL
    "rostra.agent.proxies.snapshots.leaf": {
        "EARLY_RENEWAL_MIN_MS": lambda _: 60_000,
        "ROOT_CHANGE_SPREAD_S": lambda _: 5.0,
    },
    "rostra.agent.proxies.envoy.supervision.process": {"DRAIN_S": lambda _: 90},
    "rostra.connect_proxy.hot_restart": {"DRAIN_S": lambda _: 15.0},
}
# The names in 0.7.0.
SHORTENED["rostra.agent.proxycfg.leaf"] = SHORTENED["rostra.agent.proxies.snapshots.leaf"]
SHORTENED["rostra.agent.envoy.supervision.process"] = SHORTENED["rostra.agent.proxies.envoy.supervision.process"]


class Shortener:
    """An import hook that changes a module's timers before another module can copy them."""

    @staticmethod
    def find_spec(name, path, target=None):
        if name not in SHORTENED:
            return None
        spec = PathFinder.find_spec(name, path)
        execute = spec.loader.exec_module

        def execute_and_shorten(module):
            execute(module)
            for timer, shorten in SHORTENED[name].items():
                setattr(module, timer, shorten(getattr(module, timer)))

        spec.loader.exec_module = execute_and_shorten
        return spec


def run_envoy_without_libfaketime(argv, *, run=subprocess.run, **options):
    """Envoy hangs under libfaketime. Only the query of its version would inherit the agent's environment."""
    return run(argv, **options | ({"env": {}} if argv[-1] == "--version" else {}))


if __name__ == "sitecustomize":
    subprocess.run = run_envoy_without_libfaketime
    sys.meta_path.insert(0, Shortener)
    runpy.run_path(str(Path(__file__).parents[2] / "support/rejecting/sitecustomize.py"))

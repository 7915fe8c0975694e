"""Lowers the limits of caches and the retention times, so that three rounds of churn reach them.

Each `LimitedMap` is lowered without being listed. List only what the product itself limits.
"""

import functools
from collections.abc import Callable
from importlib.machinery import SourceFileLoader
from types import FunctionType, ModuleType

ENTRIES = 4
RETENTION_S = 0.5

#: By module: constants, and the defaults of parameters as `Class.method.parameter`.
LOWERED = {
    "agent.cluster.caching.cache": {
        "LIVES_MAX": 48,
        "TOKEN_KEYS_MAX": ENTRIES,
        "Results.__init__.bytes_max": 16_000,
        "Results.__init__.idle_s": RETENTION_S,
    },
    "agent.cluster.caching.entries": {"INVALIDATED_MAX": 32},
    "agent.cluster.access.token_changes": {"CHANGED_MAX": ENTRIES},
    "agent.cluster.access.token_watches": {"LINGER_S": RETENTION_S},
    "agent.cluster.caching.watch_views": {"WatchViews.__init__.bytes_max": 2000},
    "agent.proxies.envoy.ads": {"Ads.__gc_interval__": 1},
    "agent.proxies.envoy.supervision.leftover_files": {"POLL_S": RETENTION_S},
    "agent.proxies.envoy.supervision.process": {"DRAIN_S": 1, "SHORT_DRAIN_S": 1},
    "agent.proxies.flows.flow_log": {"PRESENT_MAX": ENTRIES, "LIVE_MAX": ENTRIES},
    "agent.proxies.flows.pair_metrics": {"DEPARTED_S": RETENTION_S, "IDLE_S": 10.0},
    "agent.offline.api_reads": {"SERVED_S": RETENTION_S},
    "agent.offline.api_watches": {"SUBJECTS_MAX": ENTRIES},
    "agent.offline.dns_watches": {"RECORDS_MAX": ENTRIES},
    "agent.offline.state": {"MAINTAIN_S": RETENTION_S},
    "agent.offline.tokens": {"RECENT_MAX": ENTRIES},
    "agent.offline.watch": {"LINGER_S": RETENTION_S},
    "agent.proxies.snapshots.leaf": {"LINGER_S": RETENTION_S},
    "agent.registration.usage_report": {"GRACE_S": RETENTION_S, "COMPARE_EVERY_S": RETENTION_S},
    "agent.registration.wal": {"BYTES_MAX": -(1 << 30)},
    "agent.proxies.xds.session": {"LINGER_S": RETENTION_S},
    "dns.resolver": {"Resolver.__init__.cache_max": ENTRIES, "Resolver.__init__.watched_max": ENTRIES},
    "server.leader.departures": {"REMEMBERED_MAX": 2},
    "server.leader.duties": {"TOMBSTONE_S": RETENTION_S, "NOTED_EVERY_S": RETENTION_S},
    "server.node.lock_timers": {"PURGE_MIN": 2},
    "server.node.policies": {"CompiledPolicies._chars_until_sweep": property(lambda _: -1, lambda *_: None)},
    "server.node.token_cache": {"DROPPED_MAX": 8, "AGENTS_MAX": ENTRIES},
    "server.node.watch_queue": {"PACKED_BYTES_MAX": 0},
    "server.state.discovery.event": {"EVENTS_KEPT": ENTRIES},
    "server.state.history.versions": {"LimitsRow.bytes_for": lambda limits, kind: 5000},
    "server.state.key_value.lock": {"PAST_HOLDS_KEPT": ENTRIES},
    "server.state.store": {"_RING_ENTRIES": 64, "SPANS_MAX": 1},
    "server.state.engine.watch_keys": {"_REMEMBERED_MAX": ENTRIES},
    "runtime.caches.sized_cache": {"ENTRY_BYTES": 4 << 20},
}


def install(on_import: Callable[[ModuleType], None]) -> None:
    execute = SourceFileLoader.exec_module

    def execute_and_lower(loader: SourceFileLoader, module: ModuleType) -> None:
        execute(loader, module)
        on_import(module)
        if module.__name__.startswith("rostra."):
            for path, value in LOWERED.get(module.__name__.removeprefix("rostra."), {}).items():
                _replace(module, path, value)
        if module.__name__ == "rostra.runtime.caches.limited_map":
            _lower_maps(module.LimitedMap)
        if module.__name__ == "rostra.server.raft.snapshotting":  # the defaults of a struct cannot be replaced
            module.Limits = functools.partial(module.Limits, snapshot_log_bytes=20_000, log_bytes_max=120_000)

    SourceFileLoader.exec_module = execute_and_lower


def _lower_maps(limited_map: type) -> None:
    initialize = limited_map.__init__

    def initialize_small(self, limit, *size_of):
        initialize(self, min(limit, 1000 if size_of else ENTRIES), *size_of)

    limited_map.__init__ = initialize_small


def _replace(module: ModuleType, path: str, value: object) -> None:
    """Replace a constant or a default. Raises an exception if it does not exist."""
    *parents, name = path.split(".")
    owner = functools.reduce(getattr, parents, module)
    if not isinstance(owner, FunctionType):
        assert isinstance(value, property) or hasattr(owner, name), f"{module.__name__} has no {path}"
        setattr(owner, name, value)
    elif name in (owner.__kwdefaults__ or ()):
        owner.__kwdefaults__[name] = value
    else:
        defaults = list(owner.__defaults__)
        defaults[owner.__code__.co_varnames.index(name) - owner.__code__.co_argcount] = value
        owner.__defaults__ = tuple(defaults)

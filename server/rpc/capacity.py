"""Warns when a server nears one of its resource limits: in the process log, in metrics and in `rostra doctor`.

The limits cover open files, memory, CPU, the number of nodes, and watches per agent. Usage is sampled every `LOOK_S`
seconds, and `bounds_of` expresses it as a fraction of each limit. When a fraction reaches the threshold `NEAR`, a
warning says what would happen at the limit and how to avoid that.
"""

import os
import resource
import time
from collections import deque
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from rostra.runtime.observability.log import RateLimited, get

log = get("capacity")

NEAR = 0.8
LOOK_S = 10.0
SAY_AGAIN_S = 600.0
#: CPU usage is averaged over this many samples, so that a burst causes no warning.
BUSY_LOOKS = 12
#: The approximate number of open files besides connections.
_OTHER_FILES = 64
_SPREAD = "add replicas (`non_voting_server`), which take their share of the agents"


class Use(NamedTuple):
    """A server's resource usage and limits. `busy` is a fraction of one CPU core."""

    connections: int
    files_max: int
    memory_bytes: int
    memory_bytes_max: int
    busy: float
    members: int
    members_max: int
    streams: int  # of the connection that has most
    streams_max: int


class Bound(NamedTuple):
    name: str
    share: float
    found: str
    advice: str


def bounds_of(use: Use) -> list[Bound]:
    files = use.connections + _OTHER_FILES
    memory_mb = use.memory_bytes >> 20
    most_mb = use.memory_bytes_max >> 20
    return [
        Bound(
            "open_files",
            files / use.files_max,
            f"about {files} of {use.files_max} files are open; at the limit, no more agents can connect",
            f"raise `LimitNOFILE` in its unit, or {_SPREAD}",
        ),
        Bound(
            "memory",
            use.memory_bytes / use.memory_bytes_max,
            f"{memory_mb} of {most_mb} MiB of memory are used; at the limit, the kernel kills the server",
            "give the servers more memory: each holds the whole state",
        ),
        Bound(
            "processor",
            use.busy,
            f"the server uses {use.busy:.0%} of its one CPU core; at the limit, new watches and reads wait",
            _SPREAD,
        ),
        Bound(
            "nodes",
            use.members / use.members_max,
            f"{use.members} of {use.members_max} nodes are members; beyond the limit,"
            " a retried write may be applied twice",
            "remove nodes that are gone (`rostra force-leave -prune`), or divide the fleet into two clusters",
        ),
        Bound(
            "watches_of_an_agent",
            use.streams / use.streams_max,
            f"one agent has {use.streams} of {use.streams_max} watches open; at the limit, new ones are refused",
            "find it by `cache_watches` in the agents' metrics, and let its programs watch prefixes",
        ),
    ]


class Capacity:
    def __init__(self) -> None:
        self._bounds: list[Bound] = []
        self._times: deque[tuple[float, float]] = deque(maxlen=BUSY_LOOKS + 1)  # (by the clock, of the loop's thread)
        self._said = RateLimited(log, SAY_AGAIN_S)

    def shares(self) -> dict[str, float]:
        return {bound.name: round(bound.share, 3) for bound in self._bounds}

    def near(self) -> list[tuple[str, str]]:
        """Return (finding, advice) for each limit that is nearly reached."""
        return [(bound.found, bound.advice) for bound in self._bounds if bound.share >= NEAR]

    @property
    def is_due(self) -> bool:
        return not self._times or time.monotonic() - self._times[-1][0] >= LOOK_S

    def look(self, connections: int, members: int, members_max: int, streams: int, streams_max: int) -> None:
        times = self._times
        times.append((time.monotonic(), time.thread_time()))
        first_s, first_busy_s = times[0]
        now_s, busy_s = times[-1]
        busy = (busy_s - first_busy_s) / max(now_s - first_s, BUSY_LOOKS * LOOK_S)
        files_max, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        use = Use(connections, files_max, *_memory_bytes(), busy, members, members_max, streams, streams_max)
        self._bounds = bounds_of(use)
        for name, share, found, advice in self._bounds:
            if share >= NEAR:
                self._said.warn("this server is near a limit", key=name, bound=name, found=found, hint=advice)


def _memory_bytes() -> tuple[int, int]:
    """Return (this process's resident memory, its memory limit) in bytes.

    The limit is the machine's physical memory or the cgroup's limit, whichever is lower.
    """
    page = os.sysconf("SC_PAGE_SIZE")
    used = 0
    most = os.sysconf("SC_PHYS_PAGES") * page
    with suppress(OSError, ValueError):  # unknown, perhaps because no file descriptor is left
        used = int(Path("/proc/self/statm").read_text().split()[1]) * page
        group = Path(Path("/proc/self/cgroup").read_text().rpartition("0::/")[2].strip())
        for each in (group, *group.parents):
            with suppress(OSError, ValueError):  # "max"
                most = min(most, int(("/sys/fs/cgroup" / each / "memory.max").read_text()))
    return used, most

"""Samples the memory, descriptors, threads, asyncio tasks and disk use of every process of the cluster."""

from contextlib import suppress
from pathlib import Path

import aiohttp
import psutil

from rostra.agent.registration import wal
from tests.soak.cluster import FLOW_LOG_MIB, Client, UnexpectedResponse
from tests.soak.mesh_load import TRANSIENT_PREFIX
from tests.soak.records import RecordWriter
from tests.support.processes import Agent

#: The registration log is rewritten at `wal.BYTES_MAX` plus twice the size of the registrations, here a few kB.
REGISTRATION_LOG_BYTES_MAX = wal.BYTES_MAX + (128 << 10)
#: Envoy keeps each removed listener, with about 0.5 MB, until the agent replaces it after 512 of them.
ENVOY_BYTES_MAX = 384 << 20
#: The gauges that are recorded, by kind of process. Proxies have no asyncio tasks.
GAUGES = {
    "agent": {
        "fast_path_bytes": "http.hot.bytes",
        "tasks": "runtime.tasks",
        "heap_objects": "runtime.heap_objects",
        "cache_bytes": "cache.bytes",
        "watches": "cache.watches",
        "leaves": "leaf-certs.entries_count",
    },
    "server": {
        "tasks": "server.tasks",
        "heap_objects": "server.heap_objects",
        "watches": "server.watches",
        "raft_snapshots": "server.raft.snapshots_taken",
    },
}


async def record_node(client: Client, records: RecordWriter, node: str) -> None:
    """Write one sample for the node's agent and for each of its child processes."""
    agent = client.cluster.agents[node]
    metrics = await _metrics(client, node)
    parent = psutil.Process(agent.process.pid)
    for process in (parent, *parent.children(recursive=True)):
        with suppress(psutil.NoSuchProcess), process.oneshot():  # a short-lived proxy may exit meanwhile
            words = process.cmdline()
            kind = "agent" if process is parent else _kind_of(words)
            records.write(
                "sample",
                process=f"{node} {kind}",
                pid=process.pid,
                is_transient=kind == "other" or any(word.startswith(TRANSIENT_PREFIX) for word in words),
                **_memory_use(process, kind),
                descriptors=process.num_fds(),
                threads=process.num_threads(),
                cpu_s=round(sum(process.cpu_times()[:2]), 2),
                **{name: metrics[gauge] for name, gauge in GAUGES.get(kind, {}).items() if gauge in metrics},
                **_disk_use(agent, kind),
            )


async def _metrics(client: Client, node: str) -> dict[str, float]:
    """Return the node's metrics by name, or none if its agent does not respond."""
    try:
        found = await client.json(node, "GET", "/v1/agent/metrics")
    except UnexpectedResponse, aiohttp.ClientError, TimeoutError:
        return {}
    values = {one["Name"]: one["Value"] for one in found["Gauges"]}
    values |= {one["Name"]: one["Sum"] for one in found["Counters"]}
    return {name.removeprefix("consul."): value for name, value in values.items()}


def _kind_of(words: list[str]) -> str:
    command = " ".join(words)
    if "rostra.server" in command:
        return "server"
    if "rostra.connect_proxy" in command:
        return "proxy"
    return "envoy" if words[:1] == ["envoy"] else "other"


def _memory_use(process: psutil.Process, kind: str) -> dict[str, int]:
    rss = process.memory_info().rss
    return {"envoy_bytes": rss, "envoy_bytes_max": ENVOY_BYTES_MAX} if kind == "envoy" else {"memory_bytes": rss}


def _disk_use(agent: Agent, kind: str) -> dict[str, int]:
    """Return the size of the process's files. Logs that take longer than an hour to fill are counted apart."""
    assert agent.data_dir is not None
    if kind == "server":
        history = ("health-history.db", "health-history.db-wal")
        return {
            "disk_bytes": _size_of(agent.data_dir / "server", skip=history),
            "health_history_bytes": sum(_size_of(agent.data_dir / "server" / name) for name in history),
            "health_history_bytes_max": (64 + 2) << 20,  # the default limit, and the write-ahead log
        }
    if kind == "agent":
        return {
            "disk_bytes": _size_of(agent.data_dir, skip=("server", "flows", "recent")),
            "flow_log_bytes": _size_of(agent.data_dir / "flows"),
            "flow_log_bytes_max": FLOW_LOG_MIB << 20,
            "registration_log_bytes": _size_of(agent.data_dir / "recent"),
            "registration_log_bytes_max": REGISTRATION_LOG_BYTES_MAX,
        }
    return {}


def _size_of(path: Path, skip: tuple[str, ...] = ()) -> int:
    """Return the size of a file, or of the files in a directory tree except for the entries named in `skip`."""
    try:
        if path.is_dir() and not path.is_symlink():
            return sum(_size_of(entry) for entry in path.iterdir() if entry.name not in skip)
        return path.lstat().st_size
    except FileNotFoundError:  # not written yet, or deleted meanwhile
        return 0

"""Collects host information for `/v1/agent/host` from /proc, omitting anything unreadable.

Reading the disk usage may block, so call `describe` in a thread.
"""

from __future__ import annotations

import os
import platform
import time
from functools import partial

#: Consul's names for fields of /proc/meminfo, in its order. Those in `_MEMORY_TOO` are only lower-cased.
_MEMORY = {
    "free": "MemFree",
    "buffers": "Buffers",
    "cached": "Cached",
    "shared": "Shmem",
    "committedas": "Committed_AS",
}
_MEMORY_TOO = """
    Active Inactive Writeback Dirty WritebackTmp Slab SReclaimable SUnreclaim PageTables SwapCached CommitLimit
    SwapTotal SwapFree Mapped VmallocTotal VmallocUsed VmallocChunk
    """.split()  # noqa: SIM905
_PROCESSOR = {
    "vendorId": "vendor_id",
    "family": "cpu family",
    "model": "model",
    "modelName": "model name",
    "physicalId": "physical id",
    "coreId": "core id",
    "microcode": "microcode",
}


def describe(data_dir: str) -> dict[str, object]:
    """Return the host information, with the usage of the disk that holds `data_dir`."""
    errors: list[str] = []
    found: dict[str, object] = {}
    for name, read in (("Memory", _memory), ("CPU", _processors), ("Host", _host), ("Disk", partial(_disk, data_dir))):
        try:
            found[name] = read()
        except (OSError, ValueError, LookupError) as error:
            errors.append(f"{name}: {error}")
            found[name] = [] if name == "CPU" else {}
    return {**found, "CollectionTime": time.time_ns(), "Errors": errors or None}


def _memory() -> dict[str, object]:
    with open("/proc/meminfo", encoding="ascii") as lines:
        bytes_of = {name: int(v.split()[0]) * 1024 for name, v in (line.split(":") for line in lines)}
    total = bytes_of["MemTotal"]
    available = bytes_of["MemAvailable"]
    return {
        "total": total,
        "available": available,
        "used": total - available,
        "usedPercent": 100 * (total - available) / total,
        **{name: bytes_of.get(key, 0) for name, key in _MEMORY.items()},
        **{name.lower(): bytes_of.get(name, 0) for name in _MEMORY_TOO},
    }


def _processors() -> list[dict[str, object]]:
    with open("/proc/cpuinfo", encoding="utf-8", errors="replace") as file:
        blocks = file.read().strip().split("\n\n")
    processors = []
    for i, block in enumerate(blocks):
        said = {name.strip(): value.strip() for name, _, value in (line.partition(":") for line in block.splitlines())}
        texts = {name: said.get(key, "") for name, key in _PROCESSOR.items()}
        mhz = float(said.get("cpu MHz") or 0)
        processors.append({"cpu": i, **texts, "cores": 1, "mhz": mhz, "flags": said.get("flags", "").split()})
    return processors


def _host() -> dict[str, object]:
    uptime = int(time.clock_gettime(time.CLOCK_BOOTTIME))
    try:
        release = platform.freedesktop_os_release()
    except OSError:
        release = {}
    return {
        "hostname": platform.node(),
        "uptime": uptime,
        "bootTime": int(time.time()) - uptime,
        "procs": sum(name.isdigit() for name in os.listdir("/proc")),
        "os": platform.system().lower(),
        "platform": release.get("ID", ""),
        "platformFamily": release.get("ID_LIKE") or release.get("ID", ""),
        "platformVersion": release.get("VERSION_ID", ""),
        "kernelVersion": platform.release(),
        "kernelArch": platform.machine(),
    }


def _disk(path: str) -> dict[str, object]:
    at = os.statvfs(path)
    total, free, used = (n * at.f_frsize for n in (at.f_blocks, at.f_bavail, at.f_blocks - at.f_bfree))
    inodes_used = at.f_files - at.f_ffree
    return {
        "path": path,
        "total": total,
        "free": free,
        "used": used,
        "usedPercent": 100 * used / max(1, used + free),
        "inodesTotal": at.f_files,
        "inodesUsed": inodes_used,
        "inodesFree": at.f_ffree,
        "inodesUsedPercent": 100 * inodes_used / max(1, at.f_files),
    }

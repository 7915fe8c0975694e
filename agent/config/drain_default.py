"""The default of `proxy.drain_timeout`, which depends on the releases that a host has run.

Releases before 0.5.0.dev1 stop a deregistered proxy at once, and a host that is upgraded from one keeps doing so.
The first start records the default as an empty file in the data directory, which older releases ignore. 0.5.0.dev1
recorded nothing, so it is recognized by the data that only it wrote.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

#: The only release that drains proxies without recording its default.
UNRECORDED_VERSION = "0.5.0.dev1"
_DRAINS = "drain-default.30s"
_STOPS = "drain-default.0s"
#: That release's traces: a pattern of files, and bytes that one of them contains.
_TRACES = (
    ("sidecar-ports/*.json", b'"listings":'),
    ("server/audit-length", b""),  # written once a segment of the Raft log has been archived
    ("server/raft/journal-*", b"\xb3cluster.raise-level\x81\xa5level\x08"),
)


def drains_by_default(data_dir: str) -> bool:
    """Return whether the host has the default of a new one. This is also true if the directory cannot be read."""
    directory = Path(data_dir)
    if os.path.exists(directory / _DRAINS):
        return True
    if os.path.exists(directory / _STOPS):
        return False
    return not _has_run_agent(directory) or any(_has_trace(directory, *trace) for trace in _TRACES)


def record_default(data_dir: str, *, drains: bool) -> None:
    """Record the default, unless that is impossible: the next start then tries again."""
    with suppress(OSError):
        Path(data_dir, _DRAINS if drains else _STOPS).touch(mode=0o600, exist_ok=False)
        if drains:
            Path(data_dir, _STOPS).unlink(missing_ok=True)


def _has_run_agent(directory: Path) -> bool:
    is_just_rebuilt = os.path.exists(directory / "rebuilt-from") and not os.path.exists(directory / "checks")
    return os.path.exists(directory / "agent.lock") and not is_just_rebuilt


def _has_trace(directory: Path, pattern: str, content: bytes) -> bool:
    with suppress(OSError):
        return any(path.is_file() and content in path.read_bytes() for path in directory.glob(pattern))
    return False

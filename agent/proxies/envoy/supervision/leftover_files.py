"""Remove the directory, FIFOs and sockets of each Envoy that has ended.

The agent and the proxies' unit both create these files, and either may stop first. So this compares the directory with
the Envoys that exist, which also covers crashes.
"""

import asyncio
import re
import shutil
from collections.abc import Callable
from pathlib import Path

from rostra.agent.proxies.envoy.admin import processes_in
from rostra.runtime.concurrency.slices import next_slice

POLL_S = 2.0
_OF_ENVOY = re.compile(r"(shared|(?:shared|own)-[0-9a-f]+)(?:\.\w+)?")


async def remove_leftover_files(directory: Path, is_wanted: Callable[[str], bool]) -> None:
    """Run until cancelled. An Envoy must be absent in two polls, because one that is starting does not listen yet."""
    absent = set[str]()
    while True:
        await asyncio.sleep(POLL_S)
        absent_before = absent
        absent = set()
        for name, paths in (await asyncio.to_thread(_files_by_envoy, directory)).items():
            await next_slice()
            if is_wanted(name) or processes_in(directory / name):
                continue
            if name in absent_before:
                _remove(paths)
            else:
                absent.add(name)


def _files_by_envoy(directory: Path) -> dict[str, list[Path]]:
    found: dict[str, list[Path]] = {}
    for path in directory.glob("*"):
        if match := _OF_ENVOY.fullmatch(path.name):
            found.setdefault(match[1], []).append(path)
    return found


def _remove(paths: list[Path]) -> None:
    for path in paths:
        if path.is_dir():
            shutil.rmtree(path, ignore_errors=True)
        else:
            path.unlink(missing_ok=True)

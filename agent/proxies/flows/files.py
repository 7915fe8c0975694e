"""The files of the flow log: one for each minute, hour and day that had traffic.

A file is named after its period as `LENGTH-START`: the length in seconds, and the start as a Unix time. It holds a
msgpack array of blocks (`wire/blocks.py`), which contain the flows and their counters. A file is replaced atomically.
An empty file means that all flows of the period are lost: the file was damaged, or evicted to free space. An empty
block means that some flows of the period are lost.
"""

import re
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from rostra.mesh.flows import KEPT_S, Tallies, joined
from rostra.runtime.storage import damaged_files
from rostra.runtime.storage.files import write_durably
from rostra.wire.blocks import blocks_of, rows_in
from rostra.wire.transport.frames import pack, unpack

#: A time slot: its length in seconds, and its start as a Unix time.
Slot = tuple[int, int]
_NAME = re.compile(r"(60|3600|86400)-([0-9]+)")


class FlowLogFiles:
    """Storage of flows by time slot, in memory if there is no directory. Not thread-safe.

    `damaged(file, reason)` is called for each damaged file that is set aside.
    """

    def __init__(self, directory: Path | None, bytes_max: int, damaged: Callable[[str, str], None]) -> None:
        self._directory = directory
        self._bytes_max = bytes_max
        self._damaged = damaged
        self._memory: dict[Slot, bytes] = {}
        self.sizes: dict[Slot, int] = {}
        #: Slots that have lost some of their flows.
        self.lost: set[Slot] = set()

    def open(self) -> None:
        """Index the existing files and remove temporary ones. Raises OSError."""
        for file in self._directory.glob("*") if self._directory else ():
            if named := _NAME.fullmatch(file.name):
                slot = (int(named[1]), int(named[2]))
                if file.is_file():
                    self.sizes[slot] = file.stat().st_size
                else:
                    self._set_aside(slot, "it is not a regular file")
            elif file.name.startswith("."):  # left by a crash
                file.unlink()
        self.lost = {slot for slot, size in self.sizes.items() if not size}

    def rows(self, slot: Slot) -> Iterator[Any]:
        """Yield the fields and counters of each flow in the slot. Raises OSError."""
        try:
            if self.sizes.get(slot):
                data = (
                    damaged_files.read(self._path(slot), bytes, sys.maxsize) if self._directory else self._memory[slot]
                )
                for block in unpack(data or b""):
                    if block == b"":
                        self.lost.add(slot)
                    else:
                        yield from rows_in(block)
        except (ValueError, TypeError, damaged_files.Damaged) as error:
            self._set_aside(slot, str(error))

    def add(self, at_s: int, tallies: Tallies) -> None:
        """Add flow counts to the files of the minute, hour and day that contain the Unix time `at_s`. Raises
        OSError.
        """

        def merged(slot: Slot, new: Tallies) -> Iterator[Any]:
            for flow, tally in self.rows(slot):
                yield flow, joined(tally, new.pop(flow, None))
            yield from ((flow, joined(tally, None)) for flow, tally in new.items())

        for slot in _slots_at(at_s):
            blocks = [*blocks_of(merged(slot, dict(tallies)))]
            self._write(slot, pack(blocks + [b""] * (slot in self.lost)))

    def lose(self, at_s: int) -> None:
        """Record that flows were lost at the Unix time `at_s`, by marking that minute, hour and day as incomplete."""
        for slot in _slots_at(at_s):
            self.lost.add(slot)
            self.sizes.setdefault(slot, 0)

    def tidy(self, now_s: float) -> None:
        """Remove expired files. If the rest exceed the size limit, evict files of minutes, then hours, then days.

        Raises OSError.
        """
        for slot in [slot for slot in self.sizes if now_s - sum(slot) > KEPT_S[slot[0]]]:
            if self._directory:
                self._path(slot).unlink(missing_ok=True)
            del self.sizes[slot]
            self._memory.pop(slot, None)
            self.lost.discard(slot)
        excess = sum(self.sizes.values()) - self._bytes_max
        for slot in sorted(self.sizes) if excess > 0 else ():
            if excess > 0 and self.sizes[slot]:
                excess -= self.sizes[slot]
                self._write(slot, b"")
                self.lost.add(slot)

    def _write(self, slot: Slot, data: bytes) -> None:
        if self._directory:
            self._directory.mkdir(0o700, exist_ok=True)
            write_durably(self._path(slot), data)
        else:
            self._memory[slot] = data
        self.sizes[slot] = len(data)

    def _set_aside(self, slot: Slot, why: str) -> None:
        path = self._path(slot)
        self.sizes[slot] = 0
        self.lost.add(slot)
        self._damaged(f"{path}.damaged", why)
        damaged_files.set_aside(path, why, "The flows of that period are lost. Look for disk errors in `dmesg`.")
        with suppress(OSError):
            self._write(slot, b"")

    def _path(self, slot: Slot) -> Path:
        assert self._directory is not None
        return self._directory / f"{slot[0]}-{slot[1]}"


def _slots_at(at_s: int) -> list[Slot]:
    return [(span_s, at_s // span_s * span_s) for span_s in KEPT_S]

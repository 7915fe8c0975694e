"""A sorted map from names to indexes, which finds the highest index in a range without visiting all of its names.

A `SortedDict` cannot do that: it has no summary of its internal blocks.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from itertools import chain

#: A block with more names than this is split in two.
BLOCK_NAMES_MAX = 1024


class RangeMax:
    """Names in sorted blocks. A range includes `start` and excludes `end`, and has no end if that is None."""

    def __init__(self) -> None:
        # Each list has one item per block. Only the first block can be empty.
        self._starts = [""]
        self._names: list[list[str]] = [[]]
        self._indexes: list[list[int]] = [[]]
        self._highest = [0]

    def __iter__(self) -> Iterator[str]:
        return chain.from_iterable(self._names)

    def add(self, name: str, index: int) -> None:
        """Add a name that is not in the map."""
        block, at = self._find(name)
        names = self._names[block]
        indexes = self._indexes[block]
        names.insert(at, name)
        indexes.insert(at, index)
        self._highest[block] = max(self._highest[block], index)
        if len(names) > BLOCK_NAMES_MAX:
            half = len(names) // 2
            self._starts.insert(block + 1, names[half])
            self._names[block : block + 1] = names[:half], names[half:]
            self._indexes[block : block + 1] = indexes[:half], indexes[half:]
            self._highest[block : block + 1] = max(indexes[:half]), max(indexes[half:])

    def remove(self, name: str) -> None:
        """Remove a name that is in the map."""
        block, at = self._find(name)
        del self._names[block][at]
        indexes = self._indexes[block]
        index = indexes.pop(at)
        if block and not indexes:
            del self._starts[block], self._names[block], self._indexes[block], self._highest[block]
        elif index == self._highest[block] and index not in indexes:
            self._highest[block] = max(indexes, default=0)

    def names(self, start: str, end: str | None) -> Iterator[str]:
        """Iterate over the names in a range. The map must not change meanwhile."""
        first, begin = self._find(start)
        last, stop = self._find(end)
        for block in range(first, last + 1):
            yield from self._names[block][begin if block == first else 0 : stop if block == last else None]

    def highest(self, start: str, end: str | None) -> int:
        """Return the highest index in a range, or 0 if the range is empty."""
        first, begin = self._find(start)
        last, stop = self._find(end)
        if first == last:
            return max(self._indexes[first][begin:stop], default=0)
        at_edges = self._indexes[first][begin:] + self._indexes[last][:stop]
        return max(at_edges + self._highest[first + 1 : last], default=0)

    def _find(self, name: str | None) -> tuple[int, int]:
        """Return the block to which a name belongs, and its position there."""
        if name is None:
            return len(self._names) - 1, len(self._names[-1])
        block = bisect_right(self._starts, name) - 1
        return block, bisect_left(self._names[block], name)

"""Progress output of a CA rotation, for `connect ca rotate` and `operator cluster-ca rotate`.

A healthy rotation takes a few seconds, during which every node is briefly pending. The output therefore shows only a
count at first, and names the pending nodes once a step has lasted for a while. No line is printed twice.
"""

from collections.abc import Callable, Iterable

from rostra.cli.output import flush, progress, say

#: How many polls a step may take before the nodes that it waits for are named. There are two polls a second.
POLLS_BEFORE_WARNING = 30


class RotationProgress:
    """The progress display of one CA rotation, updated after each poll of the rotation's status."""

    def __init__(self, counted: str) -> None:
        """Create the display. `counted` is the plural noun for what a step waits for, such as "nodes"."""
        self._counted = counted
        self._step = ""
        self._polls = 0
        self._total = 0
        self._printed: set[str] = set()

    def poll(self, step: str, pending: int) -> bool:
        """Print `step` if it is new, and show how many nodes have completed it.

        Return whether the step has taken so long that the caller should list the pending nodes by name.
        """
        if step != self._step:
            self._step = step
            self._polls = 0
            self._total = 0
            self.print_once([step])
        self._polls += 1
        self._total = max(self._total, pending)
        if self._total:
            progress(f"{self._total - pending} of {self._total} {self._counted} done")
        return pending > 0 and self._polls > POLLS_BEFORE_WARNING

    def print_once(self, lines: Iterable[str], write: Callable[[str], None] = say) -> None:
        """Print those lines that have not been printed yet."""
        for line in lines:
            if line not in self._printed:
                self._printed.add(line)
                write(line)
        flush()

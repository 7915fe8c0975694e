"""The sets of tests that one command runs. A test's markers decide its tier; CONTRIBUTING.md has the rules."""

from typing import NamedTuple

_QUICK = "(smoke or not slow) and not (long or lab or programs)"


class Suite(NamedTuple):
    name: str
    command: str
    markers: str
    #: A run of the release tier can be resumed, and is not complete while a test is flaky.
    is_release: bool = False
    batches_per_core_max: int = 3


QUICK = Suite("quick", "make test", _QUICK)
SUITES = {
    suite.name: suite
    for suite in (
        QUICK,
        Suite("slow", ".ci/run slow", f"not long and not ({_QUICK})"),
        Suite("all", "make test-all", "not lab", is_release=True),
        Suite("lab", "make lab", "lab", is_release=True, batches_per_core_max=2),  # even idle hosts need CPU time
    )
}


class Group(NamedTuple):
    """The selected tests of one file, which may depend on each other. Those marked `alone` are a group of their own."""

    path: str
    is_alone: bool = False

    def __str__(self) -> str:
        return f"{self.path} (alone)" if self.is_alone else self.path

    @property
    def directory(self) -> str:
        """The directory under which the group's CPU time is reported, such as `tests/e2e/mesh`."""
        return "/".join(self.path.split("/")[:-1][:3])

"""Builds what most tests of the lab need. `tests/tiers/` runs this first, so that no build slows a test down."""

from tests.lab import hosts
from tests.support.lab.builds import built
from tests.support.lab.collection import TREES

if __name__ == "__main__" and not hosts.why_not():
    hosts.root_tree(TREES)
    built("wheelhouse")

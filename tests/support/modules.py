"""Run a simulator, a fuzzer or a torture test as its make target does."""

import subprocess
import sys

from tests.support.processes import REPO, die_with_parent


def run_module(module: str, *arguments: str) -> int:
    """Run `python -m module`, and return its exit status. Its output becomes the test's."""
    command = [sys.executable, "-m", module, *arguments]
    # Linux divides CPU time among sessions, and the program must not share its part with all test workers.
    return subprocess.call(command, cwd=REPO, start_new_session=True, preexec_fn=die_with_parent)

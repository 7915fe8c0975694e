"""A network namespace with no route out.

Several programs contact other hosts by default (update checks, cloud metadata services). In here they reach nothing.
"""

import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import pytest

from tests.support.isolation import own_network

#: The namespace's one address besides loopback. Nomad does not map ports of loopback addresses into its tasks.
HOST = "10.213.0.1"


@contextmanager
def isolated_network() -> Iterator[None]:
    """Move this thread, and so every process and thread that it starts, into a new network namespace."""
    if shutil.which("ip") is None:
        pytest.skip("ip (iproute2) is not on the PATH")
    with ExitStack() as stack:
        try:
            stack.enter_context(own_network())
        except OSError as error:
            pytest.skip(str(error))
        for command in (
            "link set lo up",
            "link add host0 type veth peer name host1",  # both ends stay inside
            f"address add {HOST}/24 dev host0",
            "link set host0 up",
            "link set host1 up",
        ):
            subprocess.run(["ip", *command.split()], check=True)
        yield

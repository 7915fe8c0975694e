"""A cluster with ACLs reveals nothing to a packet capture or a port scan."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.isolation import UNSHARE

pytestmark = [pytest.mark.slow, pytest.mark.e2e]


@pytest.mark.skipif(not all(map(shutil.which, ("unshare", "ip", "nft", "ss"))), reason="needs unshare, ip, nft and ss")
def test_no_plaintext_on_the_network_and_no_port_serves_unauthenticated_clients(tmp_path: Path) -> None:
    if subprocess.run([*UNSHARE, "true"], capture_output=True, check=False).returncode:
        pytest.skip("no namespaces here")
    argv = [*UNSHARE, sys.executable, "-m", "tests.e2e.security.packet_capture", str(tmp_path)]
    done = subprocess.run(argv, text=True, capture_output=True, timeout=240, check=False)
    assert done.returncode == 0, done.stderr
    found = json.loads(done.stdout.splitlines()[-1])
    assert found["frames"] > 1000, found
    assert found["clear"] == []
    assert found["talkative"] == []
    assert {port for ports in found["ports"].values() for port in ports} <= {8300, 8301}, found["ports"]

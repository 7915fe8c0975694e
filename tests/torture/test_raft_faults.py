"""The Raft faults of `make torture-raft`, and the rule that every kind occurs."""

import os
import random
import shutil
from types import SimpleNamespace

import pytest

from tests.support.modules import run_module
from tests.torture.faults import LATE_ATTEMPTS, Busy, Faults


@pytest.mark.slow
@pytest.mark.netns
@pytest.mark.long
@pytest.mark.skipif(os.geteuid() != 0 or not shutil.which("nft"), reason="needs root and nftables")
@pytest.mark.skipif(not shutil.which("cc"), reason="needs a C compiler")
@pytest.mark.seeds(1)
def test_histories_stay_linearizable_under_every_kind_of_fault(seed, capfd):
    status = run_module("tests.torture.raft", "--servers=5", "--minutes=1.5", f"--seed={seed}")

    output = "".join(capfd.readouterr())
    print(output)
    assert status == 0
    assert "not tried" not in output


async def test_absent_kinds_are_retried_after_the_time_is_over():
    refusals = {"at once": 0, "at the last attempt": LATE_ATTEMPTS - 1, "never": LATE_ATTEMPTS}

    def inject(kind):
        async def attempt():
            refusals[kind] -= 1
            if refusals[kind] >= 0:
                raise Busy
            return "injected"

        return attempt

    server = SimpleNamespace(disk=None, ask=lambda *_: SimpleNamespace(status=404))
    faults = Faults(SimpleNamespace(network=None, servers=[server]), random.Random(0), print, per_minute=1e6)
    faults.kinds = {kind: inject(kind) for kind in refusals}

    await faults.run(until=0.0)

    assert faults.counts == {"at once": 1, "at the last attempt": 1}
    assert faults.absent() == ["never"]

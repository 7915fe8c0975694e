"""Starts this version on an archive, and checks its data: `python -m tests.stored.opening LEVEL [expired]`.

`test_opening.py` runs this in a network namespace, where the nodes have their old addresses, and with a clock that can
be set. Servers run in this process if no agent is needed, because that is several times cheaper.
"""

import asyncio
import os
import sys
import time

from cryptography import x509

from tests.stored import opened_agents, opened_servers
from tests.stored.archive import Archive, unpack
from tests.support.processes import Processes, processes

DAY_S = 86_400


def main() -> None:
    level, *is_expired = sys.argv[1:]
    with processes() as started:
        archive = unpack(int(level), started.directory / "a")
        now_s = archive.manifest["made_at"] + 60
        if is_expired:
            issued = [path.read_bytes() for path in archive.directory.glob("*/*/data/tls/issued.pem")]
            now_s = DAY_S + max(x509.load_pem_x509_certificate(one).not_valid_after_utc.timestamp() for one in issued)
        started.env["CLOCK_AHEAD_S"] = os.environ["CLOCK_AHEAD_S"] = str(int(now_s - time.time()))
        assert abs(time.time() - now_s) < 600, "the clock cannot be set without other_clock.c"
        asyncio.run(_check(archive, started, is_expired=bool(is_expired)))


async def _check(archive: Archive, started: Processes, *, is_expired: bool) -> None:
    """Check the sites at the same time, because they mostly wait for elections."""

    async def check_main_site() -> None:
        await opened_servers.check_killed(archive)
        async with opened_servers.checked_secondary(archive) as secondary:
            await asyncio.to_thread(opened_agents.check_all, archive, started, secondary, is_expired=is_expired)

    await asyncio.gather(check_main_site(), opened_servers.check_upgraded(archive), opened_servers.check_tails(archive))


if __name__ == "__main__":
    main()

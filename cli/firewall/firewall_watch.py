"""The loop of a *keeper*: a root process that restores Rostra's nftables rules after a firewall has removed them.

The agent lacks the privileges for this. A table with nftables' `owner` flag would survive a flush, but a firewall that
saves the whole ruleset could then no longer load it.
"""

import select
import socket
import time
from collections.abc import Callable, Sequence
from contextlib import suppress

from rostra.cli.errors import Failed
from rostra.cli.firewall.migrate_redirect import is_own_user
from rostra.cli.output import note

CHECK_EVERY_S = 3.0
#: Limits the work on a host whose firewall changes all the time.
PAUSE_S = 0.1
# From linux/netlink.h and linux/netfilter/nfnetlink.h.
NETLINK_NETFILTER = 12
_NFTABLES_GROUP = 1 << 6


def keep(restore: Callable[[], None], controls: Sequence[socket.socket] = ()) -> None:
    """Call `restore` periodically and after each change of the ruleset, until this user connects to a control."""
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_NETFILTER) as changes:
        changes.bind((0, _NFTABLES_GROUP))
        while True:
            try:
                restore()
            except Failed as error:
                note(f"Error restoring the redirect; retrying: {error}")
            time.sleep(PAUSE_S)
            for ready in select.select([changes, *controls], [], [], CHECK_EVERY_S)[0]:
                if ready is changes:
                    with suppress(OSError):  # the queue is empty, or has overflowed
                        while changes.recv(1, socket.MSG_DONTWAIT):
                            pass
                    continue
                with ready.accept()[0] as caller:
                    if is_own_user(caller):
                        ready.close()
                        return

"""The times that keep two programs from running under one lock. Agents and servers share them.

A holder learns that it has lost its lock, at the latest, when its agent's *lease* expires (`agent/cluster/lease.py`).
The servers keep a lost lock *closed* until then, and until the holder has stopped its program:

    silence + closed time  >=  lease + RETRIES_S + STOP_S + MARGIN_S

The *silence* is for how long the leader had not heard from the session's node at the loss. A lease is at least that
old. The silence is known only after the loss, so the state has the time for no silence, and the leader shortens its
own timer (`server/node/lock_timers.py`). A `LockDelay` below the default is the client's own choice, and is exempt.

The closed time is part of the replicated state, so a change of these values needs a new feature level.
"""

from __future__ import annotations

#: `session_failure_timeout` is how long a node may be silent before its sessions are invalidated. The default covers
#: six seconds without packets, and the time that the agent then needs to reconnect.
SESSION_FAILURE_DEFAULT_S = 10.0
#: With the default lock delay, the lock is then free after 19 s. Its holder may run until 17 s.
SESSION_FAILURE_MIN_S = 4.0
#: A session without a TTL also outlasts a reboot that is shorter than the timeout.
SESSION_FAILURE_MAX_S = 300.0

#: The default lease. It outlasts 6 s without packets, and the reconnection.
LEASE_S = 9.0
#: `consul lock` repeats a failed request three times, one a second.
RETRIES_S = 3.0
#: It then sends SIGTERM, and SIGKILL after this time.
STOP_S = 5.0
MARGIN_S = 1.0
#: The time from the end of a lease until its holders have certainly stopped.
WIND_DOWN_S = RETRIES_S + STOP_S + MARGIN_S
#: The watchdog of an agent with lock holders. The end of the agent closes their connections, which they do not retry.
FROZEN_S = LEASE_S + RETRIES_S
#: How long requests may wait for an agent that has announced its restart. It replaces the lease during that restart.
RESTART_LEASE_S = 18.0
LOCK_DELAY_DEFAULT_MS = 15_000

#: The mode of a default barrier that may wait briefly for others, and the feature level of the servers that know it.
LEASE_MODE = "lease"
LEASE_MODE_LEVEL = 11


def lease_s(failure_timeout_s: float) -> float:
    """Return the lease of an agent with this `session_failure_timeout`, where 0 stands for the default."""
    return LEASE_S + max(0.0, failure_timeout_s - SESSION_FAILURE_DEFAULT_S)


def closed_ms(lock_delay_ms: int, failure_timeout_ms: int) -> int:
    """Return for how long a lost lock stays closed. A longer `LockDelay` gives its holder as much more time to stop."""
    if lock_delay_ms < LOCK_DELAY_DEFAULT_MS:
        return lock_delay_ms
    stopped_ms = round((lease_s(failure_timeout_ms / 1000) + WIND_DOWN_S) * 1000)
    return lock_delay_ms + stopped_ms - LOCK_DELAY_DEFAULT_MS

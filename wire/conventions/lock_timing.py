"""The times that keep two programs from running under one lock. Agents and servers share them.

An agent fails a holder's requests when its *lease* expires (`agent/cluster/lease.py`). An agent that is frozen or is
restarting cannot do that, so its ports are closed instead. In every state, the holder gets its error within `SILENCE_S`
of the lease's start. The servers keep a lost lock *closed* until then, and until the holder has stopped its program:

    the node's silence + closed time  >=  SILENCE_S + RETRIES_S + STOP_S + MARGIN_S

The *node's silence* is for how long the leader had not heard from the session's node at the loss. A lease is at least
that old. It is known only after the loss, so the state has the time for no silence, and the leader shortens its own
timer (`server/node/lock_timers.py`). A `LockDelay` below the default is the client's own choice, and is exempt.

The closed time is part of the replicated state, so a change of these values needs a new feature level.
"""

#: `session_failure_timeout` is how long a node may be silent before its sessions are invalidated. The default covers
#: six seconds without packets, and the time that the agent then needs to reconnect.
SESSION_FAILURE_DEFAULT_S = 10.0
SESSION_FAILURE_MIN_S = 4.0
#: A session without a TTL also outlasts a reboot that is shorter than the timeout.
SESSION_FAILURE_MAX_S = 300.0

#: The default lease. It outlasts 6 s without packets, and the reconnection.
LEASE_S = 9.0
#: The longest time from the start of a default lease until its holders get an error.
SILENCE_S = 15.0
#: The time by which a frozen or restarting agent may exceed a lease.
OVERRUN_S = SILENCE_S - LEASE_S
#: `consul lock` repeats a failed request three times, one a second. It does so for a closed connection too.
RETRIES_S = 3.0
#: It then sends SIGTERM, and SIGKILL after this time.
STOP_S = 5.0
#: One of those retries may wait a second for a new agent's first lease. The rest is for late timers.
MARGIN_S = 2.0
#: The time from a holder's first error until it has certainly stopped.
WIND_DOWN_S = RETRIES_S + STOP_S + MARGIN_S
#: The default closed time.
CLOSED_S = SILENCE_S + WIND_DOWN_S
#: For how long after the start of a stop the agent's unit may keep the ports open (`ExecStopPost=`).
RESTART_UNIT_S = SILENCE_S - 1
#: For how long clients wait for the new agent. It closes the ports before the unit would, which spares it a SIGKILL.
RESTART_S = RESTART_UNIT_S - 1
LOCK_DELAY_DEFAULT_MS = 15_000

#: The mode of a default barrier that may wait briefly for others.
LEASE_MODE = "lease"


def lease_s(failure_timeout_s: float) -> float:
    """Return the lease of an agent with this `session_failure_timeout`, where 0 stands for the default."""
    return LEASE_S + max(0.0, failure_timeout_s - SESSION_FAILURE_DEFAULT_S)


def closed_ms(lock_delay_ms: int, failure_timeout_ms: int) -> int:
    """Return for how long a lost lock stays closed. A longer `LockDelay` gives its holder as much more time to stop."""
    if lock_delay_ms < LOCK_DELAY_DEFAULT_MS:
        return lock_delay_ms
    stopped_ms = round((lease_s(failure_timeout_ms / 1000) + OVERRUN_S + WIND_DOWN_S) * 1000)
    return lock_delay_ms + stopped_ms - LOCK_DELAY_DEFAULT_MS

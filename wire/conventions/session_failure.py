"""The limits of `session_failure_timeout`: how long a node may be silent before its sessions are invalidated."""

#: Six seconds without packets, and the time that the agent then needs to reconnect.
SESSION_FAILURE_DEFAULT_S = 10.0
#: With the default lock delay, the lock is then free after 19 s. Its holder may run until 17 s (`lock_timing.py`).
SESSION_FAILURE_MIN_S = 4.0
#: A session without a TTL also outlasts a reboot that is shorter than the timeout.
SESSION_FAILURE_MAX_S = 300.0

"""The limits on setting up one outbound TCP connection, which the built-in proxy and Envoy share.

A proxy cannot tell a client that has left from one that has finished sending. Without a deadline, it would deliver a
write long after its client has given up.
"""

from typing import Final

from rostra.connect_proxy.snapshot import CONNECT_TIMEOUT_MS

#: At all endpoints and sites together.
ATTEMPTS_MAX: Final = 8
#: At one endpoint.
ATTEMPTS_EACH_MAX: Final = 2
#: From the client's `connect` until its proxy relays or gives up, with the default `ConnectTimeout`. The destination's
#: proxy then needs up to `LocalConnectTimeoutMs`, so a client waits for less than 20 s.
DEADLINE_S: Final = 14.0


def deadline_s(connect_timeout_s: float) -> float:
    """Return the deadline of a connection. It grows with a `ConnectTimeout` above the default."""
    return DEADLINE_S * max(1.0, connect_timeout_s * 1000 / CONNECT_TIMEOUT_MS)

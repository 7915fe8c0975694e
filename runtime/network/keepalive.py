"""TCP keepalives for the HTTP API, whose blocking queries are silent for minutes.

Cloud load balancers and connection trackers drop a flow after as little as four idle minutes, and tell neither end.
"""

import socket

KEEPALIVE_OPTIONS = (
    (socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1),
    (socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 30),
)

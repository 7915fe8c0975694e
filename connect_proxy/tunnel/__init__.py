"""Tunnels, through which a site without an open port is called.

A *dialling gateway* (`dial_out.py`) keeps a *control connection* to each *reachable gateway* (`pools.py`) of the linked
sites. That connection uses mutual TLS with the two gateways' mesh certificates, and carries heartbeats and *tickets*.
For each ticket, the dialling gateway opens an *idle connection* and presents the ticket on it, once. The reachable
gateway thus decides the size of its pool, and a new idle connection needs no TLS handshake.

To pair a caller, the reachable gateway sends the caller's ClientHello on an idle connection. The dialling gateway
acknowledges it with one byte, and routes the connection like one that it has accepted. Until that byte arrives, the
ClientHello can be sent again on another connection. Neither gateway takes part in the caller's TLS.
"""

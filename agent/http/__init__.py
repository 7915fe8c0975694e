"""The HTTP server: connections, routing, limits, blocking reads and the fast path. The routes are in `agent/api/`."""

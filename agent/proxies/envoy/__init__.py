"""Run Envoy: manage its processes, serve its xDS stream, and report its health.

This package also moves a sidecar's listeners between Envoy and the built-in proxy, and from one Envoy to another.
"""

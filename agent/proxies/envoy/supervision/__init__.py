"""Start, hot restart and stop Envoy's processes, and reset their connections."""

"""Run Envoy: its processes, its xDS stream, its health, and the handover from and to the built-in proxy."""

"""Compile discovery chains to Envoy's routes and clusters."""

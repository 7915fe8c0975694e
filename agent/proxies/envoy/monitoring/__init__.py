"""Collect the health and stats of this host's Envoys, and act on them."""

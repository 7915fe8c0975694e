"""Clocks: how far to trust the wall clock, how to wait for it, and the ticks of periodic work."""

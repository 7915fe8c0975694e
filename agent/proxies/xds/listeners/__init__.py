"""Compile the listeners of sidecars and of each kind of gateway."""

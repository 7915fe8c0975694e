"""Benchmark programs. Run one from the root of the repository with `python -m`; README.md lists them."""

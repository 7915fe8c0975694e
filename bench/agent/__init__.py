"""Benchmarks of the agent: checks, DNS, ACLs, the web UI and its event loop."""

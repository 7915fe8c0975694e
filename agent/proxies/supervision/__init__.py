"""Decide which proxies this host runs, supervise their processes, and report their state to the servers."""

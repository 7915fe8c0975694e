"""Benchmarks of the servers: the Raft log, writes, failover and snapshots."""

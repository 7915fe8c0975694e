"""One server: its state store and Raft log, forwarding of writes to the leader, watches and token resolution."""

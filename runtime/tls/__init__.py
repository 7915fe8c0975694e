"""TLS between nodes: contexts, listeners, and the keys, certificates and secrets that identify a node."""

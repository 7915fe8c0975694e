"""Requests across a link: the choice of a connection, and both ends of writes, RPC methods and byte streams."""

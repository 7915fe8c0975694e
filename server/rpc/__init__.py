"""The RPC listeners of a server: authentication of peers, argument checks, limits and dispatch."""

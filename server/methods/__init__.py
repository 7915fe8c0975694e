"""The handlers of the RPC methods, by subject."""

"""The RPC methods that agents call, by subject. Each module has a table of `rpc.method.Act` by method name."""

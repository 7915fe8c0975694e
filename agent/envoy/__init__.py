"""Only `file_reader.py`, which running agents of earlier releases start by this path. See `proxies/envoy/`."""

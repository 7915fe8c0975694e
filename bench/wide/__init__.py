"""The wide benchmark: every route, DNS lookup and command, beside Consul. `table/` says what is timed."""

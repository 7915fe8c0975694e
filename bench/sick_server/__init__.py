"""One sick server of three, beside Consul: `python -m bench.sick_server`."""

"""Rostra beside Consul, or beside another build of Rostra: `python -m bench.compare --help`."""

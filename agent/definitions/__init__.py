"""Service, check and watch definitions, and the decoding of request bodies. The schema system is `mesh/fields.py`.

schema.py        the tables of fields; `types.py` has their scalar types
values.py        value parsers, shared with the agent's settings
fields.py        decodes a request body or definition by its table
definition.py    turns a definition into catalog rows and check specs; `location.py` validates its ports
proxy_limits.py  rejects definitions that exceed the proxy's limits
watch.py         the watch types and their API requests
"""

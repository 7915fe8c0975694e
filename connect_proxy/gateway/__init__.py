"""The built-in mesh gateway. It routes each connection by its TLS server name, and never terminates TLS.

`snapshot.py` is its configuration, and `routes.py` looks server names up in it. `hello.py` reads the server name from a
ClientHello. `connection.py` takes one connection from there to its destination, and `pump.py` then copies its bytes.
`serve.py` has the listeners and counters, and `source.py` fetches the configuration from the agent.
"""

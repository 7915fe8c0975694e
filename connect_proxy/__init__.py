"""The built-in proxy: one small process that connects an application to the mesh.

    run          flags, signals and wiring              source, adhoc   fetch snapshots from the agent
    snapshot     ProxySnapshot, its configuration       serve           listeners, and applying a new snapshot
    session      a connection's state machine           inbound         authorizes callers  outbound   dials upstreams
    relay        copies bytes between two sockets       balance         load balancing      tls        TLS without I/O
    loop         a single-threaded epoll event loop     admin, log      /stats, and the process log
    xds/         the entry point that starts Envoy

A snapshot is the proxy's whole configuration at one time. The proxy imports neither the agent, the server nor any large
library, so it starts in a tenth of a second and stays below 30 MB.
"""

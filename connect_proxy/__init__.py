"""The built-in proxy: one small process that connects an application to the mesh.

    run            parses flags, handles signals and starts the proxy
    snapshot       defines a snapshot: the proxy's whole configuration at one time
    source, adhoc  fetch snapshots from the agent
    serve          runs the listeners, and applies each new snapshot
    session        the state machine of one connection
    inbound        authorizes callers
    application_probe  finds out whether the application listens
    outbound       chooses and verifies an upstream's endpoints
    attempts       the limits on attempts and time for one outbound connection
    balance        load balancing
    relay          copies bytes between two sockets
    last_bytes     delivers what a failed socket has received
    tls            TLS without I/O
    loop           a single-threaded epoll event loop
    admin, log     the /stats endpoint, and the process log
    xds/           the entry point that starts Envoy

The proxy imports no agent code, no server code and no large library. It therefore starts in a tenth of a second and
stays below 30 MB.
"""

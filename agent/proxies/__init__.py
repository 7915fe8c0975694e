"""This host's proxies. Each package imports only those listed before it.

xds/          compiles a snapshot to Envoy's resources: listeners, routes, clusters and filters
snapshots/    builds each proxy's snapshot from the catalog, intentions, entries and certificates
envoy/        runs Envoy, streams its resources, and monitors it
flows/        the flow log
supervision/  decides which proxies run, supervises their processes, and drains or closes their connections

The built-in proxy itself is in `connect_proxy/`.
"""

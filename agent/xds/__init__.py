"""Compile Envoy's xDS resources. All modules but `program` are pure.

    traffic     what a proxy's snapshot lacks for requests    resources   snapshot and traffic → resources
    sidecar     a sidecar's listeners                          gateways    those of gateways
    inbound     from the mesh to a service                     rbac, jwt   who may send what
    routes      a chain → routes                               clusters    a chain → clusters, endpoints
    limits      rates and faults                               tls         secrets, and who is accepted
    shapes      small pieces of Envoy's API                    bootstrap   what Envoy reads at its start
    session     one ADS stream: what is sent when              protos      dicts → protobuf
    telemetry   spans and access logs                          tracing.lua reads and writes the headers of traces
    headers     header tests of permissions                    headers.lua compares the values of repeated headers
    program     finds and starts Envoy                         pinned      the SHA-256 of its binary
    rules       building blocks of RBAC rules                  domains     which hosts of a gateway serve a domain

Resources are plain dicts in the JSON form of Envoy's API v3. The built-in proxy imports none of this.
"""

"""The tables of service, sidecar, check and watch definitions, in the schema system of `mesh/fields.py`.

Configuration files, request bodies, catalog registrations and the CLI all read these tables. `agent/checks/kinds.py`
lists the fields that each check type needs. Field names ignore case and underscores.
"""

from rostra.agent.definitions import types
from rostra.mesh import proxy_config
from rostra.mesh.fields import Field, Many, MapOf, Table, Type
from rostra.mesh.kinds import parts
from rostra.mesh.support import (
    ALL_PROXIES,
    AS_BLOCK,
    CALLERS,
    NO_PROXY,
    SIDECARS,
    Support,
    no_effect,
)


def fields(
    type: Type,
    /,
    names: str = "",
    in_files: bool = True,
    support: Support | None = None,
    known_keys: Table | None = None,
    **helped: str,
) -> tuple[Field, ...]:
    """Make one field of this type for each of the space-separated `names`, and for each keyword argument.

    A keyword argument's value is the field's help text in the configuration reference.
    """
    helps = dict.fromkeys(names.split(), "") | helped
    return tuple(
        Field(name, type, help, api=api_name(name), in_files=in_files, support=support, keys=known_keys)
        for name, help in helps.items()
    )


_ACRONYMS = {
    word: word.upper()
    for word in (
        "ai",
        "ca",
        "grpc",
        "h2ping",
        "http",
        "id",
        "kv",
        "ns",
        "os",
        "sni",
        "tcp",
        "tls",
        "ttl",
        "udp",
        "uri",
        "url",
    )
}


def api_name(name: str) -> str:
    """Convert a snake_case name to the API's spelling, such as `check_id` to `CheckID`."""
    return "".join(_ACRONYMS.get(word, word[:1].upper() + word[1:]) for word in name.split("_"))


CHECK = Table(
    fields(
        types.TEXT,
        id="unique ID on the node; default: `name`, or inside a service `service:ID` (`service:ID:N` if several)",
        check_id="alias of `id`",
        name="display name; required for a standalone check, except in a file if it has an `id`",
        notes="free text for operators",
        service_id="ID of the service that the check belongs to; default: the check belongs to the node",
        token="ACL token used to register it in the catalog",  # noqa: S106 - it says what a token is for
        partition="accepted, but has no effect",
    ),
    fields(types.TEXT, "type output proxy_http proxy_grpc", in_files=False),  # what an agent shows may be sent back
    fields(types.NAMESPACE, namespace="only `default` is supported"),
    fields(types.STATUS, status="status before the first result: `passing`, `warning` or `critical` (default)"),
    fields(
        types.DURATION,
        interval="time between runs, at least 1s; a critical network check is retried sooner until it first succeeds",
        timeout="timeout of one run; default 10s, or 30s for a script or Docker check",
        deregister_critical_service_after="deregister the service if the check keeps failing this long; at least 1m",
    ),
    fields(
        types.WHOLE,
        success_before_passing="consecutive successes before the status becomes `passing`; not for an alias",
        failures_before_warning="failures in a row before `warning`; default and maximum: `failures_before_critical`",
        failures_before_critical="consecutive failures before the status becomes `critical`; not for an alias",
        output_max_size="maximum stored output in bytes; at most 4096",
    ),
    fields(types.OPTIONAL_SWITCH, disable_flap_damping="`false` enables flap damping, and `true` disables it"),
    fields(
        types.TEXT,
        http="URL to request: 2xx passes, 429 is a warning, and anything else is critical",
        method="method of the HTTP request; default `GET`",
        body="body of the HTTP request",
        tls_server_name="server name to verify in the certificate",
    ),
    fields(types.HEADER, header="headers of the HTTP request: a list of values for each name"),
    fields(types.SWITCH, tls_skip_verify="do not verify the server's certificate"),
    fields(
        types.TEXT,
        tls_ca_file="CAs that verify the server, in place of the host's; only in a configuration file",
        tls_cert_file="client certificate to present; only in a configuration file",
        tls_key_file="its private key; only in a configuration file",
    ),
    fields(types.HTTP_STATUSES, expected_statuses="HTTP statuses that pass in place of 2xx, such as `[200, 401]`"),
    fields(types.SWITCH, disable_redirects="do not follow redirects: a 3xx response is critical"),
    fields(types.TEXT, tcp="`host:port` that must accept a connection"),
    fields(types.SWITCH, tcp_use_tls="the TCP check must also complete a TLS handshake"),
    fields(
        types.TEXTS,
        args="program and arguments: exit status 0 passes, 1 is a warning, and anything else is critical",
        script_args="alias of `args`",
    ),
    fields(types.DURATION, ttl="the application must report its status at least this often"),
    fields(  # noqa: S604 - a field called shell
        types.TEXT,
        alias_node="mirror the health of this node",
        alias_service="mirror the health of the service with this ID",
        grpc="`host:port` or `host:port/service` that must report SERVING, with at most 4 KiB of headers",
        udp="`host:port` that must not refuse a datagram",
        h2ping="`host:port` that must respond to an HTTP/2 ping",
        os_service="systemd unit that must be active",
        docker_container_id="container in which `args` runs; the agent's user must be in the Docker socket's group",
        shell="has no effect: `args` runs without a shell",
    ),
    fields(types.SWITCH, grpc_use_tls="use TLS for the gRPC check"),
    fields(types.ON_SWITCH, h2ping_use_tls="use TLS for the HTTP/2 ping; default `true`"),
)
ADDRESS = Table(fields(types.TEXT, "address"), fields(types.WHOLE, "port"))
WEIGHTS = Table(fields(types.WHOLE, "passing warning"))
_GATEWAY = Table(fields(types.TEXT, "mode", support=AS_BLOCK))
UPSTREAM = Table(
    fields(
        types.TEXT,
        destination_type="`service` (default) or `prepared_query`",
        destination_namespace="accepted, but has no effect",
        destination_name="the service to reach, or the name or ID of the query; required",
        datacenter="the federated datacenter of the service; default: the agent's datacenter",
        local_bind_address="address to which the application connects; default `127.0.0.1`",
        support=AS_BLOCK,
    ),
    fields(
        types.WHOLE,
        local_bind_port="port to which the application connects; required without a Unix socket",
        support=AS_BLOCK,
    ),
    fields(types.MAP, config="proxy settings for this upstream", support=AS_BLOCK, known_keys=proxy_config.UPSTREAM),
    fields(_GATEWAY, mesh_gateway="`mode` for this upstream: `none`, `local` or `remote`", support=AS_BLOCK),
    fields(types.PARTITION, destination_partition="only `default` is supported", support=AS_BLOCK),
    fields(
        types.TEXT, destination_peer="the peer that exports the service, instead of a `datacenter`", support=AS_BLOCK
    ),
    fields(
        types.TEXT,
        destination_port="the name of one of the service's `ports`; default: its default port",
        support=AS_BLOCK,
    ),
    fields(types.SWITCH, "centrally_configured", in_files=False, support=AS_BLOCK),
    fields(
        types.TEXT,
        local_bind_socket_path="Unix socket to which the application connects, instead of an address and port",
        local_bind_socket_mode="permissions of that socket in octal, such as `0660`; default `0600`",
        support=AS_BLOCK,
    ),
    has_snake=True,
)
_EXPOSED = Table(
    fields(types.WHOLE, "listener_port", support=AS_BLOCK),
    fields(types.TEXT, "path", support=AS_BLOCK),
    fields(types.WHOLE, "local_path_port", support=AS_BLOCK),
    fields(types.TEXT, "protocol", support=AS_BLOCK),
    fields(types.SWITCH, "parsed_from_check", in_files=False, support=AS_BLOCK),
    has_snake=True,
)
_PORT = Table(
    fields(types.TEXT, "name", support=AS_BLOCK),
    fields(types.WHOLE, "port", support=AS_BLOCK),
    fields(types.SWITCH, "default", support=AS_BLOCK),
)
PROXY = Table(
    fields(
        types.TEXT,
        destination_service_name="name of the service behind the proxy; set automatically for a sidecar",
        destination_service_id="ID of that service instance",
        local_service_address="address on which the application listens; default `127.0.0.1`",
        support=Support(SIDECARS),
    ),
    fields(
        types.WHOLE,
        local_service_port="port on which the application listens; default for a sidecar: the service's port",
        support=Support(SIDECARS),
    ),
    fields(types.TEXT, mode="`direct` (default) or `transparent`", support=parts.MODE_SUPPORT),
    fields(
        Table(
            fields(types.WHOLE, "outbound_listener_port", support=AS_BLOCK),
            fields(types.SWITCH, "dialed_directly", support=parts.DIALED_DIRECTLY_SUPPORT),
        ),
        transparent_proxy="`outbound_listener_port`: the port that receives redirected connections; default 15001",
        support=parts.TRANSPARENT_SUPPORT,
    ),
    fields(types.MAP, config="proxy settings", support=Support(ALL_PROXIES), known_keys=proxy_config.PROXY),
    fields(
        Many(UPSTREAM),
        upstreams="services that the application calls through the proxy; see below",
        support=Support(SIDECARS, listeners="upstreams"),
    ),
    fields(
        _GATEWAY,
        mesh_gateway="`mode` for upstreams at other sites: `none`, `local` or `remote`",
        support=Support(CALLERS),
    ),
    fields(
        Table(fields(types.SWITCH, "checks", support=AS_BLOCK), fields(Many(_EXPOSED), "paths", support=AS_BLOCK)),
        expose="`paths` that Envoy serves without TLS; `checks`: HTTP and gRPC checks run through Envoy",
        support=parts.EXPOSE_SUPPORT,
    ),
    fields(
        types.TEXT,
        local_service_socket_path="the service's Unix socket; default for a sidecar: its `socket_path`",
        support=Support(SIDECARS),
    ),
    fields(
        Many(_PORT),
        local_service_ports="named ports open to the mesh; default for a sidecar: all `ports`",
        support=Support(SIDECARS),
    ),
    fields(
        types.ACCESS_LOGS,
        access_logs="must be empty: set `AccessLogs` in `proxy-defaults`",
        support=no_effect("set AccessLogs in proxy-defaults"),
    ),
    fields(
        types.EXTENSIONS,
        envoy_extensions="must be empty: set `EnvoyExtensions` in service-defaults",
        support=Support(NO_PROXY, protects=ALL_PROXIES, instead="set EnvoyExtensions in service-defaults"),
    ),
    has_snake=True,
)
LOCALITY = Table(fields(types.TEXT, "region zone"))
_COMMON = (
    *fields(types.TEXT, id="unique ID on the node; default: `name`", name="service name; required"),
    *fields(types.TEXT, "service", in_files=False),  # the catalog's alias of `name`
    *fields(
        types.TEXT,
        kind="`connect-proxy`, `api-gateway`, `ingress-gateway`, `terminating-gateway` or `mesh-gateway`",
        address="address of the instance; default: the node's address",
        token="ACL token used to register it in the catalog",  # noqa: S106
        partition="accepted, but has no effect",
    ),
    *fields(types.TEXT, socket_path="Unix socket on which the service listens, instead of `address` and `port`"),
    *fields(types.NAMESPACE, namespace="only `default` is supported"),
    *fields(types.TEXTS, tags="labels for filtering and for DNS queries"),
    *fields(types.WHOLE, port="port on which the service listens"),
    *fields(Many(_PORT), ports="up to 64 named ports, each with `name` and `port`; one has `default = true`"),
    *fields(types.PEER, "peer_name", in_files=False),
    *fields(MapOf(ADDRESS), tagged_addresses="additional named addresses, each with `address` and `port`"),
    *fields(types.TEXT_MAP, meta="up to 64 key/value pairs of metadata"),
    *fields(WEIGHTS, weights="SRV weights for the statuses `passing` and `warning`; default 1; set both or none"),
    *fields(types.SWITCH, enable_tag_override="keep tags that others change in the catalog"),
    *fields(LOCALITY, locality="`region` and `zone` of this instance; default: those keys of `node_meta`"),
    *fields(types.AI, ai="must be empty: AI roles are a Consul Enterprise feature"),
    *fields(CHECK, check="a health check; see below"),
    *fields(Many(CHECK), checks="a list of health checks"),
    *fields(PROXY, proxy="settings of a proxy or gateway; see below"),
)


def _with_connect(sidecar: Table) -> Table:
    connect = Table(fields(types.SWITCH, "native"), fields(sidecar, "sidecar_service"))
    return Table(
        _COMMON,
        fields(
            connect,
            connect="`native`: the application joins the mesh itself; `sidecar_service`: it gets a sidecar proxy",
        ),
    )


# a nested sidecar is decoded, then refused with Consul's message
SERVICE = _with_connect(_with_connect(Table(_COMMON)))
HTTP_HANDLER = Table(
    fields(types.TEXT, path="URL to which the data is sent; required", method="HTTP method; default `POST`"),
    fields(types.HEADER, header="request headers: a list of values for each name"),
    fields(types.DURATION, timeout="request timeout; default 10s"),
    fields(types.SWITCH, tls_skip_verify="do not verify the server's certificate"),
)
WATCH = Table(
    fields(
        types.TEXT,
        type="`key`, `keyprefix`, `services`, `nodes`, `service`, `checks`, `event`, `connect_roots`, `connect_leaf`,"
        " `agent_service`; required",
        key="the key to watch, for the type `key`",
        prefix="the prefix to watch, for the type `keyprefix`",
        service="service name, for the types `service` and `connect_leaf`; optional for `checks`",
        service_id="service ID, for the type `agent_service`",
        state="optional for `checks` without `service`: only checks with this status",
        name="optional for `event`: only events with this name",
        filter="optional for `services`, `nodes`, `service` and `checks`: an expression as in `?filter=`",
    ),
    fields(types.ONE_OR_MORE, tag="optional for `service`: only instances with all of these tags"),
    fields(types.SWITCH, passingonly="optional for `service`: only instances whose checks all pass"),
    fields(types.TEXT, datacenter="default: the agent's datacenter", token="ACL token for the query"),  # noqa: S106
    fields(types.SWITCH, stale="allow any server to respond, not only the leader"),
    fields(types.ONE_OR_MORE, args="the handler as a program and its arguments, run without a shell"),
    fields(
        types.TEXT,
        handler="the handler as a command line, run by `$SHELL`, or else by `/bin/sh`",
        handler_type="`script` (default) or `http`",
    ),
    fields(HTTP_HANDLER, http_handler_config="settings of a handler of type `http`; see below"),
)

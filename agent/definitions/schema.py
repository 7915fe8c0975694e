"""What a definition of a service, its sidecar or a check may say: each field once.

Files (`agent/config/loading.py`), bodies of requests (`agent/definitions/fields.py`), registrations in the catalog
(`agent/api/catalog.py`) and the command line (`cli/commands/services.py`) read these tables, each in its own words.
`agent/checks/kinds.py` says what each kind of check asks for. The case of a name does not count, and CamelCase is
snake_case.
"""

from __future__ import annotations

from enum import Enum
from typing import NamedTuple


class Type(Enum):
    """Of one value. A MAP is the user's, with all that is in it; of namespaces there is one; UNREAD is as it came.

    A_FEW are TEXTS of a file, where one may stand alone. An ON_SWITCH is true where nothing is said. The types in
    `UNSUPPORTED` accept only an empty or default value.
    """

    (
        TEXT, WHOLE, SWITCH, DURATION, NANOSECONDS, LOCK_DELAY, TEXTS, MAP, TEXT_MAP, HEADER, STATUS, NAMESPACE, UNREAD,
        A_FEW, ON_SWITCH, PARTITION, PEER, ACCESS_LOGS, EXTENSIONS,
    ) = range(19)  # fmt: skip
    __hash__ = object.__hash__  # each field that is read looks up its type; an Enum's own takes three times as long


#: Features of Consul that Rostra does not have, each with what to use instead.
UNSUPPORTED = {
    Type.PARTITION: 'admin partitions are a Consul Enterprise feature; remove the field or set it to "default"',
    Type.PEER: "there is no cluster peering; register the remote service here, behind a terminating gateway",
    Type.ACCESS_LOGS: "set AccessLogs in the proxy-defaults configuration entry instead",
    Type.EXTENSIONS: "there are no Envoy extensions; use configuration entries, or an escape hatch in proxy.config",
}


class Known(Enum):
    """Where a field is known. A request may repeat fields of a response, which files do not have."""

    EVERYWHERE, IN_BODIES = range(2)


class Field(NamedTuple):
    name: str  # as files and rows spell it
    api: str
    form: Form
    known: Known
    help: str


class Table:
    """The fields of one object, and where a value is a table, of an object in it.

    Bodies of JSON know a field by its name in the API alone, whatever its case; `has_snake`: plain values also by that
    in files. `is_strict`: an unknown field is refused there. Each is as Consul has it.
    """

    def __init__(self, *groups: tuple[Field, ...], is_strict: bool = True, has_snake: bool = False) -> None:
        fields = [field for group in groups for field in group]
        self.is_strict = is_strict
        self.in_files = {f.name: f for f in fields if f.known is not Known.IN_BODIES}
        self.in_bodies = {f.name: f for f in fields}
        self._folded = {_fold(name): field for name, field in self.in_bodies.items()}
        self._in_json = {f.api.lower(): f for f in self.in_bodies.values()}
        if has_snake:
            self._in_json |= {name: f for name, f in self.in_bodies.items() if f.form in (Type.TEXT, Type.WHOLE)}

    def in_body(self, name: str) -> Field | None:
        return self._folded.get(_fold(name))

    def in_json(self, name: str) -> Field | None:
        return self._in_json.get(name.lower())

    def only(self, names: str) -> tuple[Field, ...]:
        return tuple(self.in_bodies[name] for name in names.split())


class Many(NamedTuple):
    """A list of objects; one object alone is a list of one."""

    table: Table


class MapOf(NamedTuple):
    """A map from any name to objects."""

    table: Table


Form = Type | Table | Many | MapOf


def fields(form: Form, names: str = "", known: Known = Known.EVERYWHERE, **helped: str) -> tuple[Field, ...]:
    """Make fields of one form. `helped` maps further field names to their help in the configuration reference."""
    told = dict.fromkeys(names.split(), "") | helped
    return tuple(Field(name, api_name(name), form, known, help) for name, help in told.items())


_ACRONYMS = {
    word: word.upper()
    for word in ("grpc", "h2ping", "http", "id", "kv", "ns", "os", "sni", "tcp", "tls", "ttl", "udp", "uri", "url")
}


def api_name(name: str) -> str:
    """`check_id` as the API writes it: `CheckID`."""
    return "".join(_ACRONYMS.get(word, word[:1].upper() + word[1:]) for word in name.split("_"))


def _fold(name: str) -> str:
    return name.replace("_", "").lower()


CHECK = Table(
    fields(
        Type.TEXT,
        id="unique ID on the node; default: `name`, or `service:ID` for a check inside a service",
        check_id="alias of `id`",
        name="display name; required for a standalone check without an `id`",
        notes="free text for operators",
        service_id="ID of the service that the check belongs to; default: the check belongs to the node",
        token="ACL token used to register it in the catalog",  # noqa: S106 - it says what a token is for
        partition="accepted, but has no effect",
    ),
    fields(Type.TEXT, "type output proxy_http proxy_grpc", Known.IN_BODIES),  # what an agent shows may be sent back
    fields(Type.NAMESPACE, namespace="only `default` is supported"),
    fields(Type.STATUS, status="status before the first result: `passing`, `warning` or `critical` (default)"),
    fields(
        Type.DURATION,
        interval="time between runs; at least 1s",
        timeout="timeout of one run; default 10s, or 30s for a script check",
        deregister_critical_service_after="deregister the service after being critical this long; at least 1m",
    ),
    fields(
        Type.WHOLE,
        success_before_passing="consecutive successes before the status becomes `passing`",
        failures_before_warning="consecutive failures before `warning`; default: `failures_before_critical`",
        failures_before_critical="consecutive failures before the status becomes `critical`",
        output_max_size="maximum stored output in bytes; at most 4096",
    ),
    fields(Type.SWITCH, disable_flap_damping="apply every status change immediately, even if the check flaps"),
    fields(
        Type.TEXT,
        http="URL to request: 2xx passes, 429 is a warning, and anything else is critical",
        method="method of the HTTP request; default `GET`",
        body="body of the HTTP request",
        tls_server_name="server name to verify in the certificate",
    ),
    fields(Type.HEADER, header="headers of the HTTP request: a list of values for each name"),
    fields(Type.SWITCH, tls_skip_verify="do not verify the server's certificate"),
    fields(Type.SWITCH, disable_redirects="do not follow redirects: a 3xx response is critical"),
    fields(Type.TEXT, tcp="`host:port` that must accept a connection"),
    fields(Type.SWITCH, tcp_use_tls="the TCP check must also complete a TLS handshake"),
    fields(
        Type.TEXTS,
        args="program and arguments: exit status 0 passes, 1 is a warning, and anything else is critical",
        script_args="alias of `args`",
    ),
    fields(Type.DURATION, ttl="the application must report its status at least this often"),
    fields(  # noqa: S604 - a field called shell
        Type.TEXT,
        alias_node="mirror the health of this node",
        alias_service="mirror the health of the service with this ID",
        grpc="`host:port` or `host:port/service` that must report SERVING, with at most 4 KiB of headers",
        udp="`host:port` that must not refuse a datagram",
        h2ping="`host:port` that must respond to an HTTP/2 ping",
        os_service="systemd unit that must be active",
        docker_container_id="container in which `args` runs; the agent's user must be in the Docker socket's group",
        shell="has no effect: `args` runs without a shell",
    ),
    fields(Type.SWITCH, grpc_use_tls="use TLS for the gRPC check"),
    fields(Type.ON_SWITCH, h2ping_use_tls="use TLS for the HTTP/2 ping; default `true`"),
)
ADDRESS = Table(fields(Type.TEXT, "address"), fields(Type.WHOLE, "port"))
WEIGHTS = Table(fields(Type.WHOLE, "passing warning"))
_GATEWAY = Table(fields(Type.TEXT, "mode"))
UPSTREAM = Table(
    fields(
        Type.TEXT,
        destination_type="`service` (default) or `prepared_query`",
        destination_namespace="accepted, but has no effect",
        destination_name="the service to reach, or the name or ID of the query; required",
        datacenter="default: the agent's datacenter; other datacenters are not supported",
        local_bind_address="address to which the application connects; default `127.0.0.1`",
    ),
    fields(Type.WHOLE, local_bind_port="port to which the application connects; required without a Unix socket"),
    fields(Type.MAP, config="proxy settings for this upstream"),
    fields(_GATEWAY, mesh_gateway="accepted, but has no effect"),
    fields(Type.PARTITION, destination_partition="only `default` is supported"),
    fields(Type.PEER, destination_peer="must be empty: there is no cluster peering"),
    fields(Type.TEXT, destination_port="the name of one of the service's `ports`; default: its default port"),
    fields(Type.SWITCH, "centrally_configured", Known.IN_BODIES),
    fields(
        Type.TEXT,
        local_bind_socket_path="Unix socket to which the application connects, instead of an address and port",
        local_bind_socket_mode="permissions of that socket in octal, such as `0660`; default `0600`",
    ),
    has_snake=True,
)
_EXPOSED = Table(
    fields(Type.WHOLE, "listener_port"),
    fields(Type.TEXT, "path"),
    fields(Type.WHOLE, "local_path_port"),
    fields(Type.TEXT, "protocol"),
    fields(Type.SWITCH, "parsed_from_check", Known.IN_BODIES),
    has_snake=True,
)
_PORT = Table(fields(Type.TEXT, "name"), fields(Type.WHOLE, "port"), fields(Type.SWITCH, "default"))
PROXY = Table(
    fields(
        Type.TEXT,
        destination_service_name="name of the service behind the proxy; set automatically for a sidecar",
        destination_service_id="ID of that service instance",
        local_service_address="address on which the application listens; default `127.0.0.1`",
    ),
    fields(
        Type.WHOLE,
        local_service_port="port on which the application listens; default for a sidecar: the service's port",
    ),
    fields(Type.TEXT, mode="`direct` (default) or `transparent`"),
    fields(
        Table(fields(Type.WHOLE, "outbound_listener_port"), fields(Type.SWITCH, "dialed_directly")),
        transparent_proxy="`outbound_listener_port`: the port that receives redirected connections; default 15001",
    ),
    fields(Type.MAP, config="proxy settings"),
    fields(Many(UPSTREAM), upstreams="services that the application calls through the proxy; see below"),
    fields(_GATEWAY, mesh_gateway="accepted, but has no effect"),
    fields(
        Table(fields(Type.SWITCH, "checks"), fields(Many(_EXPOSED), "paths")),
        expose="`paths` that Envoy serves without TLS; `checks`: HTTP and gRPC checks run through Envoy",
    ),
    fields(Type.TEXT, local_service_socket_path="the service's Unix socket; default for a sidecar: its `socket_path`"),
    fields(Many(_PORT), local_service_ports="named ports open to the mesh; default for a sidecar: all `ports`"),
    fields(Type.ACCESS_LOGS, access_logs="must be empty: set `AccessLogs` in `proxy-defaults`"),
    fields(Type.EXTENSIONS, envoy_extensions="must be empty: there are no Envoy extensions"),
    has_snake=True,
)
LOCALITY = Table(fields(Type.TEXT, "region zone"))
_COMMON = (
    *fields(Type.TEXT, id="unique ID on the node; default: `name`", name="service name; required"),
    *fields(Type.TEXT, "service", Known.IN_BODIES),  # as the catalog calls a name
    *fields(
        Type.TEXT,
        kind="`connect-proxy`, `api-gateway`, `ingress-gateway` or `terminating-gateway`",
        address="address of the instance; default: the node's address",
        token="ACL token used to register it in the catalog",  # noqa: S106
        partition="accepted, but has no effect",
    ),
    *fields(Type.TEXT, socket_path="Unix socket on which the service listens, instead of `address` and `port`"),
    *fields(Type.NAMESPACE, namespace="only `default` is supported"),
    *fields(Type.TEXTS, tags="labels for filtering and for DNS queries"),
    *fields(Type.WHOLE, port="port on which the service listens"),
    *fields(Many(_PORT), ports="up to 64 named ports, each with `name` and `port`; one has `default = true`"),
    *fields(Type.PEER, "peer_name", Known.IN_BODIES),
    *fields(MapOf(ADDRESS), tagged_addresses="additional named addresses, each with `address` and `port`"),
    *fields(Type.TEXT_MAP, meta="up to 64 key/value pairs of metadata"),
    *fields(WEIGHTS, weights="SRV weights for the statuses `passing` and `warning`; default 1"),
    *fields(Type.SWITCH, enable_tag_override="keep tags that others change in the catalog"),
    *fields(LOCALITY, locality="`region` and `zone` of this instance; default: those of its node"),
    *fields(CHECK, check="a health check; see below"),
    *fields(Many(CHECK), checks="a list of health checks"),
    *fields(PROXY, proxy="settings of a proxy or gateway; see below"),
)


def _with_connect(sidecar: Table) -> Table:
    connect = Table(fields(Type.SWITCH, "native"), fields(sidecar, "sidecar_service"))
    return Table(
        _COMMON,
        fields(
            connect,
            connect="`native`: the application joins the mesh itself; `sidecar_service`: it gets a sidecar proxy",
        ),
    )


SERVICE = _with_connect(_with_connect(Table(_COMMON)))  # a sidecar of a sidecar is refused, but in Consul's words
HTTP_HANDLER = Table(
    fields(Type.TEXT, path="URL to which the data is sent; required", method="HTTP method; default `POST`"),
    fields(Type.HEADER, header="request headers: a list of values for each name"),
    fields(Type.DURATION, timeout="request timeout; default 10s"),
    fields(Type.SWITCH, tls_skip_verify="do not verify the server's certificate"),
)
WATCH = Table(
    fields(
        Type.TEXT,
        type="`key`, `keyprefix`, `services`, `nodes`, `service`, `checks`, `event`, `connect_roots`, `connect_leaf`,"
        " `agent_service`; required",
        key="the key to watch, for the type `key`",
        prefix="the prefix to watch, for the type `keyprefix`",
        service="service name, for the types `service` and `connect_leaf`; optional for `checks`",
        service_id="service ID, for the type `agent_service`",
        state="optional for `checks`: only checks with this status",
        name="optional for `event`: only events with this name",
        filter="optional for `services`, `nodes`, `service` and `checks`: an expression as in `?filter=`",
    ),
    fields(Type.A_FEW, tag="optional for `service`: only instances with all of these tags"),
    fields(Type.SWITCH, passingonly="optional for `service`: only instances whose checks all pass"),
    fields(Type.TEXT, datacenter="default: the agent's datacenter", token="ACL token for the query"),  # noqa: S106
    fields(Type.SWITCH, stale="allow any server to respond, not only the leader"),
    fields(Type.A_FEW, args="the handler as a program and its arguments, run without a shell"),
    fields(
        Type.TEXT, handler="the handler as a command line, run by `$SHELL`", handler_type="`script` (default) or `http`"
    ),
    fields(HTTP_HANDLER, http_handler_config="settings of a handler of type `http`; see below"),
)
#: What docs/reference/configuration.md explains.
EXPLAINED = {
    "service": SERVICE,
    "check": CHECK,
    "proxy": PROXY,
    "upstreams": UPSTREAM,
    "watches": WATCH,
    "http_handler_config": HTTP_HANDLER,
}

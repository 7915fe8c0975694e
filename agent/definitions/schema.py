"""What a definition of a service, its sidecar or a check may say: each field once.

Files (`agent/config/loading.py`), bodies of requests (`agent/definitions/fields.py`), registrations in the catalog
(`agent/http/catalog.py`) and the command line (`cli/services.py`) read these tables, each in its own words.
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
        id="default: `name`, and `service:ID` in a service",
        check_id="the same",
        name="required for a check of its own that has no id",
        notes="for people",
        service_id="the service that it is of; default: the node",
        token="ACL token for the catalog",  # noqa: S106 - it says what a token is for
        partition="without effect",
    ),
    fields(Type.TEXT, "type output proxy_http proxy_grpc", Known.IN_BODIES),  # what an agent shows may be sent back
    fields(Type.NAMESPACE, namespace="`default`, the only one"),
    fields(Type.STATUS, status="until the first result: `passing`, `warning`, `critical` (default)"),
    fields(
        Type.DURATION,
        interval="how often it is run; 1s at least",
        timeout="of one run; default 10s, of a program 30s",
        deregister_critical_service_after="the service goes when it was critical for so long; 1m at least",
    ),
    fields(
        Type.WHOLE,
        success_before_passing="good results in a row until it passes",
        failures_before_warning="bad results in a row until it warns; default: as below",
        failures_before_critical="bad results in a row until it is critical",
        output_max_size="bytes of output that are kept; at most 4096",
    ),
    fields(Type.SWITCH, disable_flap_damping="every change counts at once, however often it flaps"),
    fields(
        Type.TEXT,
        http="URL that is asked: 2xx passes, 429 warns, all else is critical",
        method="of the request; default `GET`",
        body="of the request",
        tls_server_name="name that the certificate must have",
    ),
    fields(Type.HEADER, header="of the request: lists of values by name"),
    fields(Type.SWITCH, tls_skip_verify="take any certificate"),
    fields(Type.SWITCH, disable_redirects="do not follow redirects: a 3xx response is critical"),
    fields(Type.TEXT, tcp="`host:port` that must accept a connection"),
    fields(Type.SWITCH, tcp_use_tls="the TCP check must also complete a TLS handshake"),
    fields(
        Type.TEXTS,
        args="program and arguments: exit status 0 passes, 1 warns, all else is critical",
        script_args="the same",
    ),
    fields(Type.DURATION, ttl="the service reports by itself, at least so often"),
    fields(  # noqa: S604 - a field called shell
        Type.TEXT,
        alias_node="copies the state of this node",
        alias_service="copies the state of the service with this id",
        grpc="`host:port`, or `host:port/service`, that must say SERVING, with at most 4 KiB of headers",
        udp="`host:port` that must not refuse a datagram",
        h2ping="`host:port` that must answer a ping over HTTP/2",
        os_service="unit of systemd that must be active",
        docker_container_id="the container where `args` runs; the agent's user needs the group of the engine's socket",
        shell="without effect: `args` is run as it is",
    ),
    fields(Type.SWITCH, grpc_use_tls="ask it over TLS"),
    fields(Type.ON_SWITCH, h2ping_use_tls="the same of a ping; default true"),
)
ADDRESS = Table(fields(Type.TEXT, "address"), fields(Type.WHOLE, "port"))
WEIGHTS = Table(fields(Type.WHOLE, "passing warning"))
_GATEWAY = Table(fields(Type.TEXT, "mode"))
UPSTREAM = Table(
    fields(
        Type.TEXT,
        destination_type="`service` (default) or `prepared_query`",
        destination_namespace="without effect",
        destination_name="the service to reach, or the name or ID of the query; required",
        datacenter="default: the agent's own; no other is reached",
        local_bind_address="where the application connects; default `127.0.0.1`",
    ),
    fields(Type.WHOLE, local_bind_port="the same; required, unless there is a socket"),
    fields(Type.MAP, config="settings of the proxy for it"),
    fields(_GATEWAY, mesh_gateway="without effect"),
    fields(Type.PARTITION, destination_partition="`default`, the only one"),
    fields(Type.PEER, destination_peer="must be empty: there is no cluster peering"),
    fields(Type.TEXT, destination_port="the name of one of the service's `ports`; default: its default port"),
    fields(Type.SWITCH, "centrally_configured", Known.IN_BODIES),
    fields(
        Type.TEXT,
        local_bind_socket_path="a Unix socket where the application connects, instead of an address and port",
        local_bind_socket_mode="its permissions in octal, such as `0660`; default `0600`",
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
        destination_service_name="the service that it stands for; a sidecar knows it",
        destination_service_id="its id",
        local_service_address="where that listens; default `127.0.0.1`",
    ),
    fields(Type.WHOLE, local_service_port="the same; default of a sidecar: the service's port"),
    fields(Type.TEXT, mode="`direct` (default) or `transparent`"),
    fields(
        Table(fields(Type.WHOLE, "outbound_listener_port"), fields(Type.SWITCH, "dialed_directly")),
        transparent_proxy="`outbound_listener_port`: to where connections are redirected; default 15001",
    ),
    fields(Type.MAP, config="settings of the proxy"),
    fields(Many(UPSTREAM), upstreams="services that the application reaches through it, see below"),
    fields(_GATEWAY, mesh_gateway="without effect"),
    fields(
        Table(fields(Type.SWITCH, "checks"), fields(Many(_EXPOSED), "paths")),
        expose="`paths` that Envoy serves without TLS; `checks`: HTTP and gRPC checks run through Envoy",
    ),
    fields(Type.TEXT, local_service_socket_path="the service's Unix socket; default of a sidecar: its `socket_path`"),
    fields(Many(_PORT), local_service_ports="named ports that the mesh may reach; default of a sidecar: all `ports`"),
    fields(Type.ACCESS_LOGS, access_logs="must be empty: set `AccessLogs` in `proxy-defaults`"),
    fields(Type.EXTENSIONS, envoy_extensions="must be empty: there are no Envoy extensions"),
    has_snake=True,
)
LOCALITY = Table(fields(Type.TEXT, "region zone"))
_COMMON = (
    *fields(Type.TEXT, id="unique on the node; default: `name`", name="required"),
    *fields(Type.TEXT, "service", Known.IN_BODIES),  # as the catalog calls a name
    *fields(
        Type.TEXT,
        kind="`connect-proxy`, `api-gateway`, `ingress-gateway` or `terminating-gateway`",
        address="default: the node's",
        token="ACL token for the catalog",  # noqa: S106
        partition="without effect",
    ),
    *fields(Type.TEXT, socket_path="the Unix socket where it listens, instead of `address` and `port`"),
    *fields(Type.NAMESPACE, namespace="`default`, the only one"),
    *fields(Type.TEXTS, tags="for filters, and names in DNS"),
    *fields(Type.WHOLE, port="where it listens"),
    *fields(Many(_PORT), ports="up to 64 named ports, each with `name` and `port`; one has `default = true`"),
    *fields(Type.PEER, "peer_name", Known.IN_BODIES),
    *fields(MapOf(ADDRESS), tagged_addresses="further `address` and `port` by name"),
    *fields(Type.TEXT_MAP, meta="texts by name; at most 64"),
    *fields(WEIGHTS, weights="`passing` and `warning`, for SRV answers; default 1"),
    *fields(Type.SWITCH, enable_tag_override="tags that others write into the catalog stay"),
    *fields(LOCALITY, locality="`region` and `zone` of this instance; default: those of its node"),
    *fields(CHECK, check="a check, see below"),
    *fields(Many(CHECK), checks="several"),
    *fields(PROXY, proxy="of a proxy, see below"),
)


def _with_connect(sidecar: Table) -> Table:
    connect = Table(fields(Type.SWITCH, "native"), fields(sidecar, "sidecar_service"))
    return Table(_COMMON, fields(connect, connect="`native`: it is its own proxy; `sidecar_service`: it gets one"))


SERVICE = _with_connect(_with_connect(Table(_COMMON)))  # a sidecar of a sidecar is refused, but in Consul's words
HTTP_HANDLER = Table(
    fields(Type.TEXT, path="URL that the answer is sent to; required", method="default `POST`"),
    fields(Type.HEADER, header="lists of values by name"),
    fields(Type.DURATION, timeout="default 10s"),
    fields(Type.SWITCH, tls_skip_verify="take any certificate"),
)
WATCH = Table(
    fields(
        Type.TEXT,
        type="`key`, `keyprefix`, `services`, `nodes`, `service`, `checks`, `event`, `connect_roots`, `connect_leaf`,"
        " `agent_service`; required",
        key="of `key`",
        prefix="of `keyprefix`",
        service="name for `service` and `connect_leaf`; may be given for `checks`",
        service_id="of `agent_service`",
        state="may be given for `checks`: only those with this status",
        name="may be given for `event`",
        filter="may be given for `services`, `nodes`, `service` and `checks`: an expression as in `?filter=`",
    ),
    fields(Type.A_FEW, tag="may be given for `service`: only instances with all of these"),
    fields(Type.SWITCH, passingonly="may be given for `service`: only instances whose checks all pass"),
    fields(Type.TEXT, datacenter="default: the agent's own", token="ACL token for the question"),  # noqa: S106
    fields(Type.SWITCH, stale="any server may answer"),
    fields(Type.A_FEW, args="the handler: program and arguments, without a shell"),
    fields(Type.TEXT, handler="the handler as a line for `$SHELL`", handler_type="`script` (default) or `http`"),
    fields(HTTP_HANDLER, http_handler_config="the handler of type `http`, see below"),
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

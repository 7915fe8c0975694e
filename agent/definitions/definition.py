"""Turn service and check definitions, in Consul's JSON or HCL spelling, into catalog rows and check specs.

The module is pure: it uses no clock, sockets or registered services. A sidecar without a port therefore keeps port 0
until `agent/registration/local.py` assigns a port. The keys of user-defined maps (meta, header, tagged addresses, proxy
config) are kept as written. Errors that Consul also reports have Consul's wording. `schema.py` lists the fields.
"""

import ipaddress
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, fields, replace

from rostra.agent.checks import kinds
from rostra.agent.checks.spec import GATEWAY_LISTENING, OUTPUT_BYTES_MAX, SIDECAR_LISTENING, CheckSpec
from rostra.agent.definitions import types
from rostra.agent.definitions.fields import listed, read, stored
from rostra.agent.definitions.location import location_fields
from rostra.agent.definitions.proxy_limits import refuse_beyond_limits
from rostra.agent.definitions.schema import CHECK, PROXY, SERVICE
from rostra.mesh.fields import Json
from rostra.mesh.merge import has_listener
from rostra.mesh.proxy_config import config_of
from rostra.server.state.engine.normalize import STATUSES
from rostra.server.state.engine.rows import ServiceRow
from rostra.wire.errors import BadRequest, Denied
from rostra.wire.values.address import host_port, is_address, is_own_address, split_host_port
from rostra.wire.values.durations import SECOND

INTERVAL_MIN_S = 1.0
DEREGISTER_AFTER_MIN_S = 60.0
SIDECAR_SUFFIX = "-sidecar-proxy"

_SAME = tuple(f.name for f in fields(CheckSpec) if f.name in CHECK.by_name)  # same name in a definition and a spec
_CONTROL_CHARACTERS = frozenset(map(chr, (*range(32), 127)))
_DURATIONS = tuple(f.name for f in CHECK.by_name.values() if f.type is types.DURATION)
#: Maps a definition's duration fields to the spec's fields in seconds.
_SECONDS = {name: f"{name}_s" for name in _DURATIONS if f"{name}_s" in CheckSpec.__slots__}
_COUNTS = ("success_before_passing", "failures_before_critical", "failures_before_warning")
_META_PAIRS_MAX = 64
_META_KEY_MAX = 128
_META_VALUE_MAX = 512
_META_KEY = re.compile(r"[A-Za-z0-9_-]+")


class ScriptsDisabled(Denied):
    """Script checks are disabled on this agent, entirely or for registrations over HTTP."""


@dataclass(frozen=True, slots=True)
class Scripts:
    """The sources from which script checks are allowed."""

    remote: bool = False  # enable_script_checks: registered over HTTP
    local: bool = False  # enable_local_script_checks: from configuration files

    def allow(self, spec: CheckSpec, from_file: bool) -> None:
        """Refuse a check that needs more than its origin, a file or HTTP, may use.

        Raises ScriptsDisabled if it may not run a program, and BadRequest if it may not name a file.
        """
        if not from_file and (spec.tls_ca_file or spec.tls_cert_file):
            raise BadRequest(
                "Invalid check: only the agent's configuration files may set tls_ca_file, tls_cert_file and"
                " tls_key_file: put the definition into its configuration directory, and run `rostra reload`"
            )
        if not kinds.of(spec).runs_programs or (self.local if from_file else self.remote):
            return
        if from_file and self.remote:
            raise ScriptsDisabled("Scripts are disabled in configuration files: 'enable_local_script_checks' is false")
        if from_file:
            raise ScriptsDisabled(
                "Scripts are disabled on this agent; to enable, configure 'enable_script_checks' or "
                "'enable_local_script_checks' to true"
            )
        raise ScriptsDisabled(
            "Scripts are disabled on this agent from remote calls; to enable, configure 'enable_script_checks' to true"
        )


@dataclass(frozen=True, slots=True)
class ServiceDefinition:
    """One service with its checks; `sidecar` is the proxy that `connect { sidecar_service }` asked for."""

    row: ServiceRow
    checks: tuple[CheckSpec, ...]
    token: str = ""
    sidecar: ServiceDefinition | None = None
    default_sidecar_checks: bool = False  # a sidecar that defines no checks, and gets the default ones


def parse_service(raw: object, *, node: str) -> ServiceDefinition:
    """Parse and validate a service definition for `node`. Raises DecodeError or BadRequest."""
    return _service(read(SERVICE, raw), node)


def parse_check(raw: object, *, from_file: bool = False) -> CheckSpec:
    """Parse and validate a standalone check. In a file, an ID can replace the name. Raises DecodeError or
    BadRequest.
    """
    given = read(CHECK, raw)
    given["id"] = given["id"] or given["check_id"] or given["name"]
    if not given["name"] and not (from_file and given["id"]):
        raise BadRequest("Missing check name")
    return _check(given, bad_status="Bad check status")


def expand_sidecar_checks(sidecar: ServiceDefinition, *, listener: str, parent_id: str) -> ServiceDefinition:
    """Return the sidecar with its two default checks: a TCP check of its listener, and an alias of its service."""
    sidecar_id = sidecar.row.id
    checks = (
        CheckSpec(
            id=f"service:{sidecar_id}:1",
            name=SIDECAR_LISTENING,
            type="tcp",
            service_id=sidecar_id,
            tcp=listener,
            interval_s=10.0,
        ),
        CheckSpec(
            id=f"service:{sidecar_id}:2",
            name=f"Connect Sidecar Aliasing {parent_id}",
            type="alias",
            service_id=sidecar_id,
            alias_service=parent_id,
        ),
    )
    return replace(sidecar, checks=checks)


def follow_listener(spec: CheckSpec, proxy: ServiceRow, bind_address: str) -> CheckSpec:
    """Point a sidecar's stored default check at its listener, if this host has lost the address that it checks."""
    if (spec.id, spec.name) != (f"service:{proxy.id}:1", SIDECAR_LISTENING):
        return spec
    host, _ = split_host_port(spec.tcp)
    if not is_address(host) or is_own_address(host):
        return spec
    return replace(spec, tcp=check_address(listener_address(proxy, bind_address), proxy.port))


def with_gateway_check(gateway: ServiceDefinition, bind_address: str) -> ServiceDefinition:
    """Return a mesh gateway with its default check, a TCP check of its listener. `bind_address` is the agent's."""
    row = gateway.row
    bound = listener_address(gateway.row, bind_address)
    port = int(config_of(row.proxy).get("bind_port") or row.port)
    listener = check_address(bound, port)
    check = CheckSpec(
        id=f"service:{row.id}", name=GATEWAY_LISTENING, type="tcp", service_id=row.id, tcp=listener, interval_s=5.0
    )
    return replace(gateway, checks=(check,))


def check_address(host: str, port: int) -> str:
    """Return the address at which a TCP check reaches a listener that is bound to `host` and `port`."""
    if host == "::" and not is_own_address("::1"):  # IPv6 is disabled, but the listener accepts IPv4
        host = "0.0.0.0"
    return host_port({"0.0.0.0": "127.0.0.1", "::": "::1"}.get(host, host), port)


def with_ip_addresses(row: ServiceRow) -> ServiceRow:
    """Return the service with default `lan_ipvN` and `wan_ipvN` tagged addresses, if its address is an IP address."""
    if not row.address:
        return row
    try:
        version = ipaddress.ip_address(row.address).version
    except ValueError:
        return row
    own = {"address": row.address, "port": row.port}
    tagged = {f"lan_ipv{version}": own, f"wan_ipv{version}": own, **row.tagged_addresses}
    return row._replace(tagged_addresses={name: tagged[name] for name in sorted(tagged)})


def listener_address(proxy: ServiceRow, bind_address: str) -> str:
    """Return the bind address of a proxy's public listener.

    This is the first that is set of: `bind_address` in the proxy's config, the proxy's service address, and the agent's
    `bind_address`.
    """
    config = config_of(proxy.proxy)
    return str(config.get("bind_address") or proxy.address or bind_address)


def _service(given: Json, node: str, *, parent: ServiceRow | None = None) -> ServiceDefinition:
    """Validate a decoded service definition. For a sidecar, `parent` is its service."""
    if parent is not None:
        _complete_sidecar(given, parent)
    name = given["name"] or given["service"]
    location = location_fields(given)
    service_id = given["id"] or name
    kind = given["kind"]
    port = location.get("port", 0)
    meta = given["meta"]
    weights = given["weights"] or {"passing": 1, "warning": 1}
    connect = given["connect"] or {}
    proxy = stored(given["proxy"], PROXY) if given["proxy"] is not None else None
    for upstream in (proxy or {}).get("upstreams", ()):
        upstream.setdefault("destination_type", "service")
    checks = tuple(_service_checks(given, service_id, name))
    if not name:
        raise BadRequest("Missing service name")
    if parent is None:
        _check_id("service ID", service_id)
    if given["address"] in {"0.0.0.0", "::", "[::]"}:
        raise BadRequest("Invalid service address")
    _check_port("Port", port)
    _check_port("Proxy.LocalServicePort", (proxy or {}).get("local_service_port", 0))
    _check_weights(weights["passing"], weights["warning"])
    if problem := meta_problem(meta):
        raise BadRequest(f"Invalid Service Meta: {problem}")
    _check_proxy(kind, port, proxy, is_native=bool(connect.get("native")), gets_port=parent is not None)

    row = ServiceRow(
        node=node,
        id=service_id,
        name=name,
        address=given["address"],
        tags=given["tags"],
        meta=meta,
        tagged_addresses=given["tagged_addresses"],
        weight_passing=weights["passing"],
        weight_warning=weights["warning"],
        enable_tag_override=given["enable_tag_override"],
        kind=kind,
        proxy=proxy,
        native=bool(connect.get("native")),
        **location,
    )
    refuse_beyond_limits(row)
    sidecar = connect.get("sidecar_service")
    if sidecar is not None:
        sidecar["token"] = sidecar["token"] or given["token"]
        sidecar = _service(sidecar, node, parent=row)
    default_checks = parent is not None and given["check"] is None and given["checks"] is None
    return ServiceDefinition(row, checks, given["token"], sidecar, default_checks)


def _complete_sidecar(given: Json, parent: ServiceRow) -> None:
    """Fill in a sidecar's defaults from its parent service. The agent always chooses the ID."""
    if given["id"]:
        raise _errors("A SidecarService cannot specify an ID as this is managed by the agent")
    if given["connect"] and given["connect"]["sidecar_service"] is not None:
        raise _errors("A SidecarService cannot have a nested SidecarService")
    proxy = given["proxy"] or {}
    path = proxy.get("local_service_socket_path") or ("" if proxy.get("local_service_port") else parent.socket_path)
    given |= {
        "id": parent.id + SIDECAR_SUFFIX,
        "name": given["name"] or parent.name + SIDECAR_SUFFIX,
        "kind": given["kind"] or "connect-proxy",
        "tags": given["tags"] or parent.tags,
        "meta": given["meta"] or dict(parent.meta),
        "locality": given["locality"] or parent.locality,
        "connect": None,
        "proxy": proxy
        | {
            "destination_service_name": proxy.get("destination_service_name") or parent.name,
            "destination_service_id": proxy.get("destination_service_id") or parent.id,
            "local_service_address": proxy.get("local_service_address") or ("" if path else "127.0.0.1"),
            "local_service_port": proxy.get("local_service_port") or (0 if path else max(0, parent.port)),
            "local_service_ports": proxy.get("local_service_ports") or parent.ports,
            "local_service_socket_path": path,
        },
    }


def _service_checks(given: Json, service_id: str, service_name: str) -> Iterator[CheckSpec]:
    single = given["check"]
    several = given["checks"] or []
    says_anything = single and (
        any((single | {"h2ping_use_tls": False}).values())  # true by default
        or any(single[name] is not None for name in _DURATIONS)
    )
    checks = [single, *several] if says_anything else several
    for position, check in enumerate(checks, start=1):
        default_id = f"service:{service_id}" if len(checks) == 1 else f"service:{service_id}:{position}"
        check |= {
            "id": check["check_id"] or check["id"] or default_id,
            "name": check["name"] or f"Service '{service_name}' check",
            "service_id": service_id,
            "token": check["token"] or given["token"],
        }
        yield _check(check, bad_status="Status for checks must 'passing', 'warning', 'critical'")


def _check(given: Json, *, bad_status: str) -> CheckSpec:
    given["args"] = given["args"] or given["script_args"]
    given["failures_before_warning"] = given["failures_before_warning"] or given["failures_before_critical"]
    seconds = {name: (given[name] or 0) / SECOND for name in _DURATIONS}
    timeout_s = seconds["timeout"]
    deregister_after_s = seconds["deregister_critical_service_after"]
    output_bytes_max = given["output_max_size"] or OUTPUT_BYTES_MAX
    if given["status"] and given["status"] not in STATUSES:
        raise BadRequest(bad_status)
    kind = kinds.asked_for(given)
    if min(given[count] for count in _COUNTS) < 0:
        raise BadRequest("Invalid check: SuccessBeforePassing and FailuresBefore* must not be negative")
    if given["failures_before_warning"] > given["failures_before_critical"]:
        raise BadRequest("Invalid check: FailuresBeforeWarning can't be higher than FailuresBeforeCritical")
    if timeout_s < 0:
        raise BadRequest("Invalid check: Timeout must not be negative")
    if output_bytes_max < 1:
        raise BadRequest("Invalid check: OutputMaxSize must be positive")
    if given["expected_statuses"] and kind.name != "http":
        raise BadRequest("Invalid check: ExpectedStatuses applies only to an HTTP check")
    if given["tls_ca_file"] or given["tls_cert_file"] or given["tls_key_file"]:
        _check_tls_files(given, kind.name)
    _check_id("check ID", given["id"])
    settled: Json = {
        "type": kind.name,
        "status": given["status"] or "critical",
        "interval_s": max(seconds["interval"], INTERVAL_MIN_S) if kind.probe else 0.0,
        "timeout_s": timeout_s or kind.timeout_s,
        "deregister_after_s": max(deregister_after_s, DEREGISTER_AFTER_MIN_S) if deregister_after_s > 0 else 0.0,
        "output_bytes_max": min(output_bytes_max, OUTPUT_BYTES_MAX),
        "disable_flap_damping": given["disable_flap_damping"] is True,
        "enable_flap_damping": given["disable_flap_damping"] is False,
    }
    same: Json = {name: given[name] for name in _SAME} | {own: seconds[name] for name, own in _SECONDS.items()}
    return CheckSpec(**same | settled)


def _check_tls_files(given: Json, kind: str) -> None:
    if kind != "http" and not given.get(f"{kind}_use_tls"):
        raise BadRequest("Invalid check: it names TLS files, but does not use TLS: set tcp_use_tls or grpc_use_tls")
    if bool(given["tls_cert_file"]) != bool(given["tls_key_file"]):
        raise BadRequest("Invalid check: give both tls_cert_file and tls_key_file")
    if given["tls_ca_file"] and given["tls_skip_verify"]:
        raise BadRequest("Invalid check: with tls_skip_verify, tls_ca_file would verify nothing: remove one of them")
    for name in ("tls_ca_file", "tls_cert_file", "tls_key_file"):
        if given[name] and (not given[name].startswith("/") or "\0" in given[name]):
            raise BadRequest(f"Invalid check: {name} must be an absolute path")


def _check_weights(passing: int, warning: int) -> None:
    if passing < 1:
        raise BadRequest("Invalid Weights: Passing must be greater than 0")
    if warning < 0:
        raise BadRequest("Invalid Weights: Warning must be greater or equal than 0")
    if passing > 65535 or warning > 65535:
        raise BadRequest("Invalid Weights: DNS Weight must be between 0 and 65535")


def meta_problem(meta: Mapping[str, str], *, has_consuls: bool = False) -> str:
    """Return the first error in node or service metadata, or "". `has_consuls` allows the reserved prefix `consul-`."""
    if len(meta) > _META_PAIRS_MAX:
        return f"Node metadata cannot contain more than {_META_PAIRS_MAX} key/value pairs"
    for key, value in meta.items():
        problem = _pair_problem(key, value, has_consuls)
        if problem:
            return f"Couldn't load metadata pair ('{key[:_META_KEY_MAX]}', '{value[:_META_KEY_MAX]}'): {problem}"
    return ""


def _pair_problem(key: str, value: str, has_consuls: bool) -> str:
    if not key:
        return "Key cannot be blank"
    if not _META_KEY.fullmatch(key):
        return "Key contains invalid characters"
    if len(key) > _META_KEY_MAX:
        return f"Key is too long (limit: {_META_KEY_MAX} characters)"
    if key.startswith("consul-") and not has_consuls:
        return "Key prefix 'consul-' is reserved for internal use"
    if len(value) > _META_VALUE_MAX:
        return f"Value is too long (limit: {_META_VALUE_MAX} characters)"
    return ""


def _check_proxy(kind: str, port: int, proxy: Json | None, *, is_native: bool, gets_port: bool) -> None:
    if kind != "connect-proxy":
        return
    problems: list[str] = []
    proxy = proxy or {}
    if not str(proxy.get("destination_service_name", "")).strip():
        problems.append("Proxy.DestinationServiceName must be non-empty for Connect proxy services")
    elif proxy["destination_service_name"] == "*":
        problems.append("Proxy.DestinationServiceName must not be a wildcard for Connect proxy services")
    if port == 0 and not gets_port:
        problems.append("Port must be set for a Connect proxy")
    if is_native:
        problems.append("A Proxy cannot also be Connect Native, only typical services")
    listeners: set[str] = set()
    destinations: set[tuple[str, ...]] = set()
    for upstream in proxy.get("upstreams", ()):
        problems.extend(_upstream_problems(upstream, listeners, destinations))
    problems.extend(_expose_problems(proxy.get("expose", {}).get("paths", ())))
    if problems:
        raise _errors(*problems)


def _expose_problems(paths: tuple[Json, ...]) -> Iterator[str]:
    if len({path.get("path", "") for path in paths}) < len(paths):
        yield "expose.paths: duplicate paths exposed"
    if len({path.get("listener_port", 0) for path in paths}) < len(paths):
        yield "expose.paths: duplicate listener ports exposed"
    for path in paths:
        listener = path.get("listener_port", 0)
        local = path.get("local_path_port", 0)
        protocol = path.get("protocol")
        if "path" not in path:
            yield "expose.paths: empty path exposed"
        if not 0 < listener <= 65535:
            yield f"expose.paths: invalid listener port: {listener}"
        if not 0 <= local <= 65535:
            yield f"expose.paths: invalid local path port: {local}"
        if protocol not in (None, "http", "http2"):
            yield f"protocol '{protocol}' not supported for path: {path.get('path', '')}, must be in: [http http2]"


def _upstream_problems(upstream: Json, listeners: set[str], destinations: set[tuple[str, ...]]) -> Iterator[str]:
    kind = upstream["destination_type"]
    name = upstream.get("destination_name", "")
    port = upstream.get("local_bind_port", 0)
    if kind not in {"service", "prepared_query"}:
        yield f'unknown upstream destination type: "{kind}"'
        return
    if not name:
        yield "upstream destination name cannot be empty"
        return
    if not has_listener(upstream) and upstream.get("centrally_configured"):
        return  # a copy of central defaults, as a merged registration shows them
    if name == "*":
        yield "upstream destination name cannot be a wildcard"
        return
    if not has_listener(upstream):
        yield "upstream local bind port cannot be zero"
        return
    if not 0 <= port <= 65535:
        yield f"upstream local bind port {port} is not between 1 and 65535"
        return
    listener = host_port(upstream.get("local_bind_address") or "127.0.0.1", port)
    if port and listener in listeners:
        yield f'upstreams cannot contain duplicates by local bind address and port; "{listener}" is specified twice'
    listeners.add(listener)
    peer = upstream.get("destination_peer", "")
    datacenter = upstream.get("datacenter", "")
    if peer and datacenter:
        yield "upstream cannot specify both destination peer and datacenter"
    if peer and kind == "prepared_query":
        yield "upstream cannot specify a destination peer for a prepared query: name the peer in the query"
    destination = (kind, name, datacenter, upstream.get("destination_port", "").lower(), peer)
    if destination in destinations:
        yield (
            f'upstreams cannot contain duplicates of [type="{kind}", name="{name}", '
            f'namespace="", datacenter="{destination[2]}"]'
        )
    destinations.add(destination)


def _check_port(name: str, port: int) -> None:
    if not 0 <= port <= 65535:
        raise BadRequest(f"Invalid {name}: {port} is not between 0 and 65535")


def _check_id(what: str, value: str) -> None:
    if len(value) > 512 or not _CONTROL_CHARACTERS.isdisjoint(value):
        raise BadRequest(f"Invalid {what}: at most 512 characters, none of them a control character")


def _errors(*problems: str) -> BadRequest:
    return BadRequest(listed(problems))

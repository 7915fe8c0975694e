"""Conversion of a Consul agent's services and checks to a Rostra configuration file.

Consul's API lists services in full, but omits the definitions of checks. Checks from configuration files are therefore
read from those files, or else from the agent's DebugConfig, which a reload does not update. Checks that were registered
over HTTP are read from the agent's data directory, which the root user can read.
"""

import json
import os
import tempfile
from collections.abc import Container, Mapping
from contextlib import suppress
from typing import Any, NamedTuple
from urllib.parse import quote

from rostra.cli.api import Client, Json, path
from rostra.cli.errors import Failed
from rostra.cli.migration.host.consul_host import ConsulHost, sidecar_in
from rostra.cli.output import joined
from rostra.runtime.parsing.inputs import read_text
from rostra.wire.values.address import host_port

_MAINTENANCE = ("_node_maintenance", "_service_maintenance:")
#: Stands for the node's maintenance mode until the take-over. Nothing updates it, so it stays critical.
_NODE_DRAINED = {"id": "consul:maintenance", "name": "In maintenance mode in Consul", "ttl": "24h"}
_SIDECAR = "-sidecar-proxy"
#: Settings of a sidecar's proxy that are copied as they are.
_OF_SIDECAR = (
    "upstreams",
    "config",
    "mode",
    "transparent_proxy",
    "expose",
    "local_service_socket_path",
    "local_service_ports",
    "mesh_gateway",
)
#: Settings of a proxy into which Consul's agent merges configuration entries.
_CENTRAL = (
    "upstreams",
    "config",
    "mode",
    "transparent_proxy",
    "expose",
    "mesh_gateway",
    "envoy_extensions",
    "access_logs",
    "mutual_tls_mode",
)
#: Settings of checks that only Consul's agent can run, or receives updates for.
_OF_CONSUL = ("ttl", "docker_container_id", "shell")


class Taken(NamedTuple):
    definitions: Json  # `services` and `checks`
    notes: list[str]  # what was not converted
    unknown: list[str]  # the checks whose definition cannot be read
    maintenance: list[Json]  # Consul's checks for maintenance mode


def definitions(
    host: ConsulHost, besides: Container[str] = (), *, takes_over: bool, keeps_ports: bool = False
) -> Taken:
    """Convert a Consul agent's services and checks, except those whose IDs are in `besides`.

    If `takes_over` is true, Consul's agent is about to stop, so all checks move to Rostra. Otherwise Consul's agent
    keeps running the checks that Rostra cannot run. A service with such checks gets an extra check in Rostra, which
    polls Consul's agent for the service's health.

    At the take-over, a sidecar keeps its listener and checks if its definition chose them, or with `keeps_ports`.
    """
    from rostra.agent.definitions import schema

    source = host.source
    services = {key: one for key, one in source.get(path("agent", "services")).items() if key not in besides}
    states = {key: one for key, one in source.get(path("agent", "checks")).items() if key not in besides}
    maintenance = [states.pop(key) for key in sorted(states) if key.startswith(_MAINTENANCE)]
    defaults = _default_sidecar_checks(services, states)
    known = defaults | _known_checks(host, schema)
    notes: list[str] = []
    unknown: list[str] = []
    if host.debug_config.get("EnableCentralServiceConfig"):
        for row in services.values():
            if row.get("Kind"):
                row["Proxy"] = _proxy_as_defined(host, row, schema, notes)

    def checks_of(service_id: str) -> list[Json]:
        own = sorted(key for key, state in states.items() if state["ServiceID"] == service_id and key != "serfHealth")
        unknown.extend(f"{key} of {service_id or 'the node'}" for key in own if key not in known)
        runs = [key for key in own if key in known and (takes_over or not any(map(known[key].get, _OF_CONSUL)))]
        checks = [_check(key, known[key], states[key]) for key in runs]
        if takes_over:
            return checks
        is_drained = any(state["ServiceID"] == service_id for state in maintenance)
        if service_id:
            return [*checks, _proxy_check(source, service_id)] if is_drained or runs != own else checks
        notes.extend(f"node check {key} stays with Consul until -take-over" for key in own if key not in runs)
        return [*checks, dict(_NODE_DRAINED)] if is_drained else checks

    found = []
    for service_id, row in sorted(services.items()):
        if _parent(row, services):
            continue
        sidecar = services.get(service_id + _SIDECAR)
        one = _service(row, sidecar, schema)
        one["checks"] = checks_of(service_id)
        one["token"] = host.service_token(service_id)
        if sidecar and (token := host.sidecar_token(service_id)):
            one["connect"]["sidecar_service"]["token"] = token
        if sidecar and takes_over:
            check_ids = {key for key, state in states.items() if state["ServiceID"] == sidecar["ID"]}
            if keeps_ports or check_ids - defaults.keys() or _has_own_listener(host, service_id, sidecar):
                _keep_listener(one["connect"]["sidecar_service"], sidecar, checks_of(sidecar["ID"]), schema)
            else:
                notes.append(f"{sidecar['ID']} gets any free sidecar port; in Consul it has {sidecar['Port']}")
        found.append({name: value for name, value in one.items() if value})
    checks = checks_of("")
    for check in checks:
        is_mirror = check["id"] == _NODE_DRAINED["id"]
        if token := host.check_token(_MAINTENANCE[0] if is_mirror else check["id"]) or host.file_token:
            check["token"] = host.tokens.get("agent", token) if is_mirror else token
    return Taken({"services": found, "checks": checks}, notes, unknown, maintenance)


def _proxy_as_defined(host: ConsulHost, row: Json, schema: Any, notes: list[str]) -> Json:
    """Return a proxy's settings without those from configuration entries, which would override later entries."""
    merged: Json = row.get("Proxy") or {}
    parent_id = row["ID"].removesuffix(_SIDECAR)
    if row["ID"] in host.stored_services:
        defined = host.stored_services[row["ID"]]["Service"].get("Proxy")
    elif row["ID"] in host.file_services:
        defined = host.file_services[row["ID"]].get("proxy")
    elif parent_id in host.file_services:
        defined = sidecar_in(host.file_services[parent_id]).get("proxy")
    else:
        notes.append(f"{row['ID']} keeps the present values of configuration entries: give its file with -from-config")
        return merged

    def is_central(name: str) -> bool:
        field = schema.PROXY.find(name)
        return field is not None and field.name in _CENTRAL

    kept = {name: value for name, value in merged.items() if not is_central(name)}
    return kept | {name: value for name, value in (defined or {}).items() if is_central(name)}


def _service(row: Json, sidecar: Json | None, schema: Any) -> Json:
    one: Json = in_file({key: value for key, value in row.items() if key != "Service"}, schema.SERVICE)
    one["name"] = row["Service"]
    if one.get("weights") == {"passing": 1, "warning": 1}:
        del one["weights"]
    if sidecar:
        proxy = in_file(sidecar["Proxy"], schema.PROXY)
        given: Json = {key: proxy[key] for key in _OF_SIDECAR if key in proxy}
        if proxy.get("local_service_address", "127.0.0.1") != "127.0.0.1":
            given["local_service_address"] = proxy["local_service_address"]
        if proxy.get("local_service_port") != row["Port"]:
            given["local_service_port"] = proxy.get("local_service_port")
        one["connect"] = one.get("connect", {}) | {"sidecar_service": {"proxy": given} if given else {}}
        labels = {name: sidecar.get(name) for name in ("Tags", "Meta") if sidecar.get(name) != row.get(name)}
        one["connect"]["sidecar_service"] |= in_file(labels, schema.SERVICE)
    return one


def _has_own_listener(host: ConsulHost, service_id: str, sidecar: Json) -> bool:
    """Return whether a sidecar's definition chose its address or port. Consul stores only the result."""
    lowest = host.debug_config.get("ConnectSidecarMinPort", 21000)
    highest = host.debug_config.get("ConnectSidecarMaxPort", 21255)
    is_in_file = "port" in sidecar_in(host.file_services.get(service_id, {}))
    return is_in_file or bool(sidecar["Address"]) or not lowest <= sidecar["Port"] <= highest


def _keep_listener(definition: Json, sidecar: Json, checks: list[Json], schema: Any) -> None:
    """Add a sidecar's name, addresses, port, weights and checks to its definition."""
    kept = {name: sidecar.get(name) for name in ("Address", "TaggedAddresses", "Port", "Weights")}
    definition |= in_file(kept, schema.SERVICE) | {"name": sidecar["Service"], "checks": checks}
    if not sidecar["Address"]:  # Consul's proxy then listens on all addresses, and its default check uses loopback
        definition.setdefault("proxy", {}).setdefault("config", {}).setdefault("bind_address", "0.0.0.0")


def _default_sidecar_checks(services: Mapping[str, Json], states: Mapping[str, Json]) -> dict[str, Json]:
    """Return the definitions of the checks that Consul has given to sidecars without any, by ID."""
    found = {}
    for check_id, state in states.items():
        row = services.get(state["ServiceID"])
        if row is None or not _parent(row, services):
            continue
        if state["Name"] == "Connect Sidecar Listening":
            address = row["Address"] or row["Proxy"].get("LocalServiceAddress") or "127.0.0.1"
            found[check_id] = {"tcp": host_port(address, row["Port"]), "interval": "10s"}
        elif state["Name"].startswith("Connect Sidecar Aliasing"):
            found[check_id] = {"alias_service": row["ID"].removesuffix(_SIDECAR)}
    return found


def _parent(row: Json, services: Mapping[str, Json]) -> bool:
    """Return whether `row` is the sidecar of a service in `services`.

    Such a sidecar is converted as part of its service's definition.
    """
    return row["ID"].endswith(_SIDECAR) and row["ID"].removesuffix(_SIDECAR) in services


def _check(check_id: str, known: Json, state: Json) -> Json:
    one = {**known, "id": check_id, "name": state["Name"] or check_id}
    for name in ("check_id", "service_id", "status", "proxy_http", "proxy_grpc"):
        one.pop(name, None)
    return {**one, "status": state["Status"]} if "ttl" in one else one  # until the service reports here


def _proxy_check(source: Client, service_id: str) -> Json:
    url = f"{source.address}/v1/agent/health/service/id/{quote(service_id, safe='')}?format=text"
    one: Json = {"id": f"consul:{service_id}", "name": "As Consul says", "http": url, "interval": "2s", "timeout": "2s"}
    if url.startswith("https"):
        one["tls_skip_verify"] = True  # it is this host's own agent
    if source.secret:
        one["header"] = {"X-Consul-Token": [source.secret]}
    return one


# -- how checks are run ------------------------------------------------------------------------------------------------


def _known_checks(host: ConsulHost, schema: Any) -> dict[str, Json]:
    """Return the definitions of checks by ID, as in a configuration file."""
    known = {**_of_files(host.debug_config), **host.file_checks}
    for check_id, stored in host.stored_checks.items():
        definition = stored.get("ChkType")  # maintenance mode has none
        # In a file, a script would bypass the rule against remote scripts.
        if definition and not definition.get("ScriptArgs"):
            known[check_id] = definition
    return {check_id: in_file(one, schema.CHECK) for check_id, one in known.items()}


def _of_files(debug_config: Json) -> Json:
    """Return the checks from Consul's configuration files, by ID.

    A service's check that has no ID of its own gets Consul's default ID, such as `service:web`.
    """
    found = {one["ID"] or one["Name"]: one for one in debug_config.get("Checks") or ()}
    for service in debug_config.get("Services") or ():
        checks = [one for one in (service["Check"], *(service["Checks"] or ())) if one and _is_run(one)]
        for at, one in enumerate(checks, 1):
            named = f"service:{service['ID'] or service['Name']}{f':{at}' if len(checks) > 1 else ''}"
            found[one["CheckID"] or named] = one
    for one in found.values():
        one["Header"] = {name: one for name, one in (one["Header"] or {}).items() if one not in _ADDED}
    return {key: one for key, one in found.items() if ["hidden"] not in one["Header"].values()}


#: Headers that Consul adds to what its files say.
_ADDED = (["text/plain, text/*, */*"], ["Consul Health Check"])


def _is_run(check: Json) -> bool:
    """Return whether a check has a definition. Consul also lists empty ones."""
    return any(check[name] not in ("", "0s", [], None) for name in ("Interval", "TTL", "AliasService", "AliasNode"))


def in_file(value: Mapping[str, Any], table: Any) -> Json:
    """Convert an API object to the configuration file's spelling. Empty fields and Consul's tokens are dropped."""
    from rostra.agent.definitions import types
    from rostra.mesh.fields import Many, MapOf, Table
    from rostra.wire.values.durations import format_duration

    found: Json = {}
    for name, one in value.items():
        field = table.find(name)
        if field is None or not one or one == "0s" or field.name == "token":
            continue
        if isinstance(field.type, Table):
            one = in_file(one, field.type)
        elif isinstance(field.type, Many):
            one = [in_file(each, field.type.item) for each in one]
        elif isinstance(field.type, MapOf):
            one = {key: in_file(each, field.type.item) for key, each in one.items()}
        elif field.type is types.DURATION and isinstance(one, int):
            one = format_duration(one)
        if one:
            found[field.name] = one
    return found


# -- the file ----------------------------------------------------------------------------------------------------------


def defined_besides(file: str) -> tuple[set[str], str]:
    """Return the service and check IDs, and the node's address, from the directory's other files. Raises Failed."""
    from rostra.agent import config

    directory = os.path.dirname(os.path.abspath(file))
    try:
        found = config.validate([directory])
    except config.ConfigErrors as e:
        raise Failed(
            joined([f"{directory} is not a valid agent configuration", joined(map(str, e.problems))], ": ")
        ) from None
    own = os.path.join(directory, os.path.basename(file)) + ":"
    others = [one.value for one in (*found.services, *found.checks) if not one.where.startswith(own)]
    return {str(one.get("id") or one.get("check_id") or one.get("name")) for one in others}, found.advertise_addr


def write(file: str, taken: Json, *, is_preview: bool = False) -> bool:
    """Validate service and check definitions, and write them to `file`. Raises Failed.

    Return whether the file changed. With `is_preview`, leave the file as it is and return whether it would change. The
    file is readable by its directory's group, like the rest of the agent's configuration.
    """
    from rostra.agent import config
    from rostra.agent.config.loading import Loading

    text = json.dumps(taken, indent=2, ensure_ascii=False) + "\n"
    directory = os.path.dirname(os.path.abspath(file))
    try:
        if os.path.exists(file) and read_text(file) == text:
            return False
        loading = Loading()
        own = os.path.abspath(file)
        for one in sorted({*loading.config_paths([("config-dir", directory)]), own}):
            if one == own:
                loading.parse_text(own, text, "json")
            else:
                loading.read_file(one, "")
        loading.finish(None)
        if is_preview:
            return True
        # The agent's user may own the directory, so use a random name.
        fd, new = tempfile.mkstemp(prefix=".from-consul.", dir=directory)
        try:
            with open(fd, "w", encoding="utf-8") as out:
                out.write(text)
                out.flush()
                os.fchown(fd, -1, os.stat(directory).st_gid)
                os.fchmod(fd, 0o640)
            os.replace(new, file)
        finally:
            with suppress(FileNotFoundError):
                os.unlink(new)
    except config.ConfigErrors as e:
        refusal = f"the agent would refuse Consul's definitions, so {file} was not changed"
        raise Failed(joined([refusal, joined(map(str, e.problems))], ": ")) from None
    except OSError as e:
        raise Failed(f"cannot write {file}: {e.strerror}") from None
    return True

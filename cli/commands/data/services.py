"""`rostra services`: registers and deregisters an agent's services, and shares services with peers."""

import json
import os
import time
from collections.abc import Mapping
from urllib.parse import unquote

from rostra.cli.api import ApiError, is_port, path
from rostra.cli.command import FORMAT, Call, Command, Flag, unsupported
from rostra.cli.errors import Failed, failing
from rostra.cli.output import columns, joined, note, say, warn
from rostra.wire.values.address import split_host_port
from rostra.wire.values.shell import shell_words

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

#: Flags that set an API field directly.
_FIELDS = {"name": "Name", "id": "ID", "address": "Address", "kind": "Kind", "socket": "SocketPath"}
_FIELDS |= {"port": "Port", "tag": "Tags", "meta": "Meta"}


def _register(call: Call) -> None:
    given = any(call[name] for name in (*_FIELDS, "tagged-address"))
    if call.args and given:
        raise Failed("Service registration requires arguments or flags, not both.")
    if not call.args and not given:
        raise Failed("Service registration requires at least one argument or flags.")
    services = _from_files(call.args) if call.args else [_from_flags(call)]
    query = {"create-token": "1" if call["create-token"] else None}
    for service in services if call["create-token"] else ():
        _check_token_can_be_created(call, service)
    node = ""
    for service in services:
        with failing(f"Error registering service {service['Name']!r}"):
            done = call.client.put(path("agent", "service", "register"), service, query)
        node = unquote(done.headers.get("X-Rostra-Node", ""))
        done.note_warnings()
        if reason := done.headers.get("X-Rostra-Sync-Error"):
            warn(f"{service['Name']} is not in the catalog yet, and the agent keeps trying: {reason}")
        outcome, _, accessor = done.headers.get("X-Rostra-Token", "").partition(" ")
        if accessor and reason and "'mesh:write'" in reason:
            note("-create-token does not grant mesh:write. Run these commands, then register the service again:")
            note("  rostra acl policy create -name=mesh-gateway -rules='mesh = \"write\"'")
            note(f"  rostra acl token update -id={shell_words(accessor)} -append-policy-name=mesh-gateway")
        about_token = f" ({outcome} token with AccessorID {accessor})" if outcome else ""
        say(f"Registered service: {service['Name']}{about_token}")
    deadline = time.monotonic() + call["wait"]
    for service in services if call["wait"] else ():
        with failing(f"Service {service['Name']!r} is registered, but not healthy"):
            _wait_until_healthy(call, service, node, deadline)


def _wait_until_healthy(call: Call, service: dict[str, Any], node: str, deadline: float) -> None:
    own_id = service.get("ID") or service["Name"]
    has_sidecar = "SidecarService" in service.get("Connect", {})
    for service_id in (own_id, f"{own_id}-sidecar-proxy") if has_sidecar else (own_id,):
        while problem := _why_unhealthy(call, node, service_id):
            if time.monotonic() >= deadline:
                raise Failed(problem)
            time.sleep(0.2)


def _why_unhealthy(call: Call, node: str, service_id: str) -> str:
    """Return why a service instance is not healthy, or "" if it is healthy.

    The instance is healthy if all its checks pass at the agent, and the catalog also lists it as passing.
    """
    answer = call.client.request("GET", path("agent", "health", "service", "id", service_id))
    local = json.loads(answer.body) if answer.status in (429, 503) else call.client.decoded(answer)
    for check in local["Checks"]:
        if check["Status"] != "passing":
            return f"check {check['CheckID']} is {check['Status']}: {check['Output'].strip() or 'it has not run yet'}"
    name = local["Service"]["Service"]
    listed = call.client.get(path("health", "service", name), {"passing": "1"})
    if not any(
        one["Service"]["ID"] == service_id and node.lower() in ("", one["Node"]["Node"].lower()) for one in listed
    ):
        return f"the catalog does not list {service_id} as passing; see `rostra explain service {shell_words(name)}`"
    return ""


def _check_token_can_be_created(call: Call, service: Mapping[str, object]) -> None:
    """Raise Failed unless the agent supports -create-token for this service. The check changes nothing.

    Consul's agent would ignore the option, and store the caller's own token with the service.
    """
    with failing(f"Error registering service {service['Name']!r}"):
        try:
            call.client.put(path("agent", "service", "register", "preview"), service, {"create-token": "1"})
        except ApiError as error:
            if error.code == 400:
                raise Failed(joined(error.text.splitlines(), "\n  ")) from None
            if error.code in (404, 405):
                raise Failed("this agent does not support -create-token: put a token in the definition") from None
            raise


def _deregister(call: Call) -> None:
    if call.args and call["id"]:
        raise Failed("Service deregistration requires arguments or -id, not both.")
    if not call.args and not call["id"]:
        raise Failed("Service deregistration requires at least one argument or -id.")
    ids = [call["id"]] if call["id"] else [s.get("ID") or s["Name"] for s in _from_files(call.args)]
    for service_id in ids:
        with failing(f"Error deregistering service {service_id!r}"):
            if call.client.find(path("agent", "service", service_id)) is None:  # deregistering would succeed silently
                raise Failed("this agent has no service with that ID; /v1/agent/services lists its services")
            done = call.client.put(path("agent", "service", "deregister", service_id))
        if reason := done.headers.get("X-Rostra-Sync-Error"):
            warn(f"{service_id} is still in the catalog, and the agent keeps trying to remove it: {reason}")
        if "not stored" in done.warning:
            warn(done.warning)
        say(f"Deregistered service: {service_id}")


def _from_flags(call: Call) -> dict[str, object]:
    service = {key: call[flag] for flag, key in _FIELDS.items() if call[flag]}
    if not service.get("Name"):
        raise Failed("Service registration requires -name.")
    if call["tagged-address"]:
        service["TaggedAddresses"] = {k: _address_port(v) for k, v in call["tagged-address"].items()}
    return service


def _address_port(text: str) -> dict[str, object]:
    if text.endswith("]") or ":" not in text:
        return {"Address": text.strip("[]")}
    host, port = split_host_port(text)
    if not is_port(port):
        raise Failed(f"-tagged-address: {text!r} must be address or address:port")
    return {"Address": host, "Port": int(port)}


def _from_files(files: list[str]) -> list[dict[str, Any]]:
    """Read the service definitions of all files, in the API's spelling. Raises Failed if any is invalid."""
    from rostra.agent import config
    from rostra.agent.definitions import schema

    services: list[dict[str, object]] = []
    problems: list[str] = []
    for file in files:
        if os.path.isdir(file):
            problems.append(f"{file}: a directory; name its files, such as {os.path.join(file, '*.hcl')}")
            continue
        if file != "-" and not os.path.exists(file):
            problems.append(f"{file}: no such file")
            continue
        try:
            found = config.read_definitions(file)
        except config.ConfigErrors as e:
            problems += map(str, e.problems)
            continue
        if not found:
            problems.append(f"{file}: no service definition in it")
        services += [api_form(d.value, schema.SERVICE) for d in found]
    if problems:
        raise Failed(joined(problems))
    return services


def api_form(value: Mapping[str, Any], table: Any) -> dict[str, object]:
    """Convert a definition's keys to the API's spelling. Keys inside meta, config and header are unchanged."""
    return {table.in_files[name].api: _api_value(one, table.in_files[name].type) for name, one in value.items()}


def _api_value(value: Any, form: object) -> object:
    from rostra.mesh.fields import Many, MapOf, Table

    if isinstance(form, Table):
        return api_form(value, form)
    if isinstance(form, Many):
        return [api_form(one, form.item) for one in value]
    if isinstance(form, MapOf):
        return {name: api_form(one, form.item) for name, one in value.items()}
    return value


# -- peers -------------------------------------------------------------------------------------------------------------

#: How often the entry is read and written again if somebody else changes it in between.
EXPORT_ATTEMPTS = 5


def _export(call: Call) -> None:
    name = call["name"]
    peers = [one.strip() for one in (call["consumer-peers"] or "").split(",")]
    if not name:
        raise Failed("Missing the required -name flag")
    if not all(peers):
        raise Failed("-consumer-peers must name at least one peer, and no name may be empty")
    with failing(f"Error exporting service {name!r}"):
        if not any(_add_consumers(call, name, peers) for _ in range(EXPORT_ATTEMPTS)):
            raise Failed("the entry exported-services keeps changing: try again")
    say(f'Successfully exported service "{name}" to cluster peers "{",".join(peers)}"')


def _add_consumers(call: Call, name: str, peers: list[str]) -> bool:
    """Add the peers to the service's item of the entry. Return False if the entry has changed since it was read."""
    empty = {"Kind": "exported-services", "Name": "default"}
    entry: dict[str, Any] = call.client.find(path("config", "exported-services", "default")) or empty
    services = entry["Services"] = entry.get("Services") or []
    service = next((one for one in services if one["Name"].lower() == name.lower()), None)
    if service is None:
        services.append(service := {"Name": name, "Consumers": []})
    known = {one.get("Peer") for one in service["Consumers"]}
    service["Consumers"] += [{"Peer": peer} for peer in dict.fromkeys(peers) if peer not in known]
    done = call.client.put(path("config"), entry, {"cas": str(entry.get("ModifyIndex", 0))})
    done.note_warnings()
    return json.loads(done.body) is True


def _exported(call: Call) -> None:
    with failing("Error reading exported services"):
        found = call.client.get(path("exported-services"))
    if not call.print_if_json(found):
        rows = [[one["Service"], ", ".join(one["Consumers"]["Peers"])] for one in found]
        say(columns([["Service", "Consumer Peers"], *rows]) if found else "No exported services found")


def _imported(call: Call) -> None:
    with failing("Error reading imported services"):
        found = call.client.get(path("imported-services"))
    if not call.print_if_json(found):
        rows = [[one["Service"], one["SourcePeer"]] for one in found]
        say(columns([["Service", "Source Peer"], *rows]) if found else "No imported services found")


COMMANDS = {
    "register": Command(
        "services register [options] [FILE...]",
        "Register services with the local agent",
        _register,
        (
            Flag(
                "create-token",
                "Give each service its own ACL token, instead of storing yours with it. Needs ACLs and acl:write.",
                "switch",
            ),
            Flag("name", "Name of the service."),
            Flag("id", "ID of the service. Default: its name."),
            Flag("address", "Address of the service. Default: the node's."),
            Flag("port", "Port of the service.", "whole"),
            Flag("socket", "Path of the service's Unix socket, instead of -address and -port."),
            Flag("tag", "Tag of the service. Repeatable.", "texts"),
            Flag("meta", "Metadata of the service. Repeatable.", "pairs"),
            Flag("tagged-address", "NAME=ADDRESS[:PORT]. Repeatable.", "pairs"),
            Flag("kind", "Kind of the service, such as api-gateway. Default: an ordinary service."),
            Flag("wait", "Wait up to this long until the services and their sidecars are healthy.", "duration", 0.0),
        ),
        http_flags="server",
        text="FILE is a JSON or HCL file with service definitions. Without a file, the flags describe one service.\n"
        "With -create-token, the agent keeps the token's secret, and a repeated registration reuses the token."
        " The token is deleted when nothing uses it any more."
        " The registration ignores -datacenter, but -wait queries that datacenter.",
        max_args=None,
        example="rostra services register -create-token -wait=30s web.hcl\n"
        "rostra services register -name=web -port=8080",
    ),
    "deregister": Command(
        "services deregister [options] [FILE...]",
        "Deregister services with the local agent",
        _deregister,
        (Flag("id", "ID of the service."),),
        text="The deregistration ignores -datacenter.",
        max_args=None,
        example="rostra services deregister -id=web",
        http_flags="server",
    ),
    "export": Command(
        "services export [options]",
        "Export a service to peers",
        _export,
        (
            Flag("name", "Name of the service, or * for all. Required."),
            Flag("consumer-peers", "Comma-separated names of the peers. Required."),
            *unsupported("consumer-partitions", "there are no admin partitions; use -consumer-peers"),
        ),
        http_flags="agent",
        text="Adds to the configuration entry exported-services. To end an export, edit that entry. Calls through the"
        " mesh also need an intention. Needs mesh:write.",
        example="rostra services export -name=web -consumer-peers=billing,shop",
    ),
    "exported-services": Command(
        "services exported-services [options]",
        "List the services that are exported to peers",
        _exported,
        (FORMAT,),
        http_flags="agent",
        example="rostra services exported-services",
    ),
    "imported-services": Command(
        "services imported-services [options]",
        "List the services that are imported from peers",
        _imported,
        (FORMAT,),
        http_flags="agent",
        example="rostra services imported-services",
    ),
}

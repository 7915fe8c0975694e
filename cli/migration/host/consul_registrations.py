"""Repeats at Rostra's agent what Consul's agent was told over HTTP: registrations and maintenance mode.

In a configuration file they would come back at each reload, after their owner had removed them.
"""

from typing import NamedTuple

from rostra.cli.api import ApiError, Client, Json, path
from rostra.cli.errors import Failed
from rostra.cli.migration.host.consul_host import ConsulHost, sidecar_in

_COPY_FIRST = (
    "Copy the tokens with `rostra migrate cluster`, run this command without -take-over, reload Rostra's agent, and try"
    " again"
)


class Registration(NamedTuple):
    """One request to Rostra's agent, with the token that Consul's agent got it with."""

    what: str
    route: str
    token: str
    body: Json | None = None
    query: dict[str, str] | None = None


def take_registrations(host: ConsulHost, definitions: Json, maintenance: list[Json]) -> list[Registration]:
    """Remove from `definitions` what was registered over HTTP, and return the requests that repeat it."""
    found = []
    for service in list(definitions["services"]):
        of_sidecar = sidecar_in(service).get("checks", [])
        if service["id"] not in host.stored_services:
            found += _take_checks(host, service.get("checks", []), service["id"])
            found += _take_checks(host, of_sidecar, f"{service['id']}-sidecar-proxy")
            continue
        definitions["services"].remove(service)
        for check in (*service.get("checks", ()), *of_sidecar):
            check["check_id"] = check.pop("id")
            check.pop("token", None)
        route = path("agent", "service", "register")
        token = service.pop("token", "")
        found.append(
            Registration(f"service {service['id']}", route, token, service, {"replace-existing-checks": "true"})
        )
    found += _take_checks(host, definitions["checks"], "")
    drains = [_maintenance(host, state) for state in maintenance]
    return found + drains


def _take_checks(host: ConsulHost, checks: list[Json], service_id: str) -> list[Registration]:
    found = []
    for check in [one for one in checks if one["id"] in host.stored_checks]:
        checks.remove(check)
        check.pop("token", None)
        token = host.check_token(check["id"])
        body = {**check, "service_id": service_id}
        found.append(Registration(f"check {check['id']}", path("agent", "check", "register"), token, body))
    return found


def _maintenance(host: ConsulHost, state: Json) -> Registration:
    service_id = state["ServiceID"]
    route = path("agent", "service", "maintenance", service_id) if service_id else path("agent", "maintenance")
    query = {"enable": "true", "reason": state.get("Notes", "")}
    what = f"the maintenance mode of {service_id or 'the node'}"
    return Registration(what, route, host.check_token(state["CheckID"]), query=query)


def register(target: Client, registrations: list[Registration], hint: str = _COPY_FIRST) -> None:
    """Send the requests. One without a token of its own uses the client's. Raises Failed."""
    if "Rostra" not in (target.find(path("agent", "version")) or {}):
        raise Failed(f"{target.address} is not Rostra: give this host's Rostra agent with -http-addr")
    for one in registrations:
        if one.body is None:  # drain first, because a registration removes the check that mirrored the maintenance
            try:
                _send(target, one)
            except ApiError:
                continue  # its service may be new; the loop below reports other errors
    for one in registrations:
        try:
            _send(target, one)
        except ApiError as e:
            raise Failed(f"Rostra's agent refused {one.what}: {e.text}. {hint}") from None


def _send(target: Client, one: Registration) -> None:
    try:
        (target.with_token(one.token) if one.token else target).put(one.route, one.body, one.query)
    except ApiError as e:
        if e.code != 403 or one.body is not None or not target.secret:
            raise
        target.put(one.route, one.body, one.query)  # the token of whoever enabled maintenance may have expired

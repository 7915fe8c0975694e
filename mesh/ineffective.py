"""Find the protections of a valid entry that cannot work as they are written, such as a deny that matches nothing.

Agents and the CLI refuse them in new or changed input. Restores, rollbacks and migrations copy them as they are.
"""

import json
import re
from collections import Counter
from collections.abc import Callable, Container, Iterator
from typing import NamedTuple

from rostra.acl.intention import ANY
from rostra.acl.intention_marks import split_source
from rostra.acl.names import UNEXPANDED, parts_of_list
from rostra.mesh.entries import INTENTIONS, key_of
from rostra.mesh.fields import Json, Path, dotted
from rostra.mesh.kinds.extensions import is_authorization
from rostra.mesh.kinds.parts import can_be_service
from rostra.mesh.lint import covering_rules, listeners_without_tls, tls_conflicts
from rostra.mesh.needs_http import lost_protections_of
from rostra.mesh.proxy_config import lost_keys
from rostra.mesh.unapplied import never_applied
from rostra.wire.values.pattern import may_match_path


class Ineffective(NamedTuple):
    """A protection that cannot work. `reason` says what to write instead."""

    path: Path
    reason: str
    #: What the author wrote. A stored entry with the same content has this protection already.
    content: object
    #: The protection works after all if a service has this name.
    service: str = ""

    def __str__(self) -> str:
        return f"{dotted(self.path)} is refused: {self.reason}"


def ineffective(entry: Json) -> list[Ineffective]:
    """Return the protections of a decoded entry that cannot work, whatever other entries say."""
    return list(_OF_KIND[entry["Kind"]](entry)) if entry["Kind"] in _OF_KIND else []


def newly_ineffective(entry: Json, stored: Json | None, services: Container[str] = ()) -> list[Ineffective]:
    """Omit the protections that `stored` has already, and those that name one of `services` (in lower case)."""
    written = [one for one in ineffective(entry) if not one.service or one.service.lower() not in services]
    unchanged = Counter(map(_identity, ineffective(stored) if stored and written else ()))
    found = []
    for one in written:
        unchanged[_identity(one)] -= 1
        if unchanged[_identity(one)] < 0:
            found.append(one)
    return found


def odd_name(name: str, path: Path) -> Ineffective | None:
    """Return why a source or destination evidently names no service, or None."""
    if UNEXPANDED.search(name):
        return Ineffective(path, f'"{name}" matches nobody: replace its variable by a service\'s name', name, name)
    words = name.split()
    if parts := parts_of_list(name) or (len(words) > 1 and words):
        each = ", ".join(f'one for "{part}"' for part in parts[:8])
        return Ineffective(path, f'"{name}" is one name, and matches none of its parts: write {each}', name, name)
    if name != name.strip():
        return Ineffective(path, f'"{name}" matches nobody: write "{name.strip()}", without the space', name, name)
    if name == ANY or can_be_service(name) or split_source(name)[0]:  # `never_applied` refuses the last form
        return None
    last = name.rpartition("/")[2]
    meant = f': write "{last}"' if can_be_service(last) and not last.isdecimal() else ""
    return Ineffective(path, f'"{name}" matches nobody, because no service in the mesh can have this name{meant}', name)


def _identity(one: Ineffective) -> str:
    return json.dumps([[step for step in one.path if isinstance(step, str)], one.content], sort_keys=True)


def _intentions(entry: Json) -> Iterator[Ineffective]:
    odd_destination = odd_name(entry["Name"], ("Name",))
    for i, source in enumerate(entry["Sources"]):
        if source.get("Action") == "allow" and "JWT" not in entry:
            continue
        caller = [source.get("Peer", ""), source["Name"]]
        for found in filter(None, (odd_destination, odd_name(source["Name"], ("Sources", i, "Name")))):
            yield found._replace(content=[*caller, source.get("Action"), source.get("Permissions")])
        for found in _permissions(source.get("Permissions", ()), ("Sources", i, "Permissions")):
            yield found._replace(content=[*caller, found.content])


def _permissions(permissions: tuple[Json, ...], at: Path) -> Iterator[Ineffective]:
    for i, permission in enumerate(permissions):
        if permission["Action"] == "deny":
            for reason in _dead_conditions(permission["HTTP"]):
                yield Ineffective((*at, i), f"this deny matches no request, because {reason}", permission)
    for i, earlier in covering_rules(permissions):
        if (permissions[earlier]["Action"], permissions[i]["Action"]) == ("allow", "deny"):
            reason = f"Permissions[{earlier}] allows all requests of this deny first: put the deny before it"
            yield Ineffective((*at, i), reason, [permissions[earlier], permissions[i]])


def _dead_conditions(match: Json) -> Iterator[str]:
    for field in ("PathExact", "PathPrefix"):
        if reason := _dead_path(match.get(field, ""), f'{field} = "{{}}"', 'PathPrefix = "{}"'):
            yield f"{reason}. To match exactly this path, use PathRegex"
    expression = match.get("PathRegex", "")
    if expression and not may_match_path(expression):
        start = "/" if re.match(r"\^?[\w(]", expression) else "/.*"
        meant = start + expression.removeprefix("^")
        yield f'PathRegex must match the whole path, from its first slash: write "{meant}"'
    for test in match.get("Header", ()):
        if re.search(r"[\s,]|.:", test["Name"]) and "Invert" not in test:
            meant = re.sub(r"(?<=.)[\s,:].*", "", test["Name"].strip("[]'\" "))
            yield f'no header has the name "{test["Name"]}": write Name = "{meant}"'


def _dead_path(path: str, as_written: str, as_prefix: str) -> str:
    """Return why a literal path was evidently meant otherwise, or "". The other arguments format the suggestion."""
    if "?" in path:
        return f"a path does not include the query string: write {as_written.format(path.partition('?')[0])}"
    if "*" in path:
        start = path.partition("*")[0].removesuffix(".")
        return f"a path has no wildcards: write {as_prefix.format(start)}"
    if parameter := re.search(r"(?<=/)\{\w+\}(?![^/])", path):
        return f"a path has no parameters: write {as_prefix.format(path[: parameter.start()])}"
    if re.search(r",\s*/", path):
        return (
            f"it is one path, not a list: write {as_written.format(path.partition(',')[0])}, and a rule for each other"
        )
    if path != path.strip():
        return f"the space is part of the path: write {as_written.format(path.strip())}"
    return ""


def _http_route(entry: Json) -> Iterator[Ineffective]:
    for i, rule in enumerate(entry.get("Rules", ())):
        if not any("JWT" in holder.get("Filters", ()) for holder in (rule, *rule.get("Services", ()))):
            continue
        for j, match in enumerate(rule.get("Matches", ())):
            path = match.get("Path", {})
            literal = path.get("Value", "") if path.get("Match") != "regex" else ""
            if reason := _dead_path(literal, 'Value = "{}"', 'Match = "prefix" and Value = "{}"'):
                text = f"this rule requires a JWT, and matches no request, because {reason}"
                yield Ineffective(("Rules", i, "Matches", j, "Path"), text, match)


def _rate_limit(entry: Json) -> Iterator[Ineffective]:
    sources = enumerate(entry.get("Sources", ()))
    return filter(None, (odd_name(source["Name"], ("Sources", i, "Name")) for i, source in sources))


def _extensions(entry: Json) -> Iterator[Ineffective]:
    """Yield each unusable authorization. `unapplied.refusals` covers those that are `Required`."""
    for one in never_applied(entry) if "EnvoyExtensions" in entry else ():
        value = one.setting.value
        is_extension = one.setting.path[:-1] == ("EnvoyExtensions",)
        if is_extension and isinstance(value, dict) and is_authorization(value) and "Required" not in value:
            yield Ineffective(one.setting.path, f"it must protect traffic, and {one.reason}", value)


def _proxy_defaults(entry: Json) -> Iterator[Ineffective]:
    yield from _extensions(entry)
    for key, reason in lost_keys(entry.get("Config")):
        yield Ineffective(("Config", key), f"it must protect traffic, and {reason}", reason)


def _service_defaults(entry: Json) -> Iterator[Ineffective]:
    yield from _extensions(entry)
    if entry.get("Protocol") == "tcp":
        for reason in sorted(lost_protections_of(entry["Name"], {key_of(entry): entry}.get, ())):
            yield Ineffective(("Protocol",), reason, reason)


def _terminating(entry: Json) -> Iterator[Ineffective]:
    for i, service in enumerate(entry.get("Services", ())):
        if "SNI" in service and "CAFile" not in service:
            reason = (
                "without CAFile, the gateway would connect in plain text. Add CAFile, such as"
                ' "/etc/ssl/certs/ca-certificates.crt", or remove SNI'
            )
            yield Ineffective(("Services", i, "SNI"), reason, [service["Name"], service["SNI"]])


def _ingress(entry: Json) -> Iterator[Ineffective]:
    """Settings of the whole gateway are defaults, so they are lost only if no listener uses them."""
    listeners = entry.get("Listeners", ())
    plain = list(listeners_without_tls(entry))
    for i in plain:
        own = [holder["TLS"] for holder in (listeners[i], *listeners[i]["Services"]) if holder.get("TLS")]
        if own or len(plain) == len(listeners):
            reason = "it would serve plain text despite its TLS settings: set TLS.Enabled = true, or remove them"
            yield Ineffective(("Listeners", i), reason, [listeners[i]["Port"], own or entry["TLS"]])


def _api_gateway(entry: Json) -> Iterator[Ineffective]:
    listeners = entry["Listeners"]
    may_get_certificate = any(one["Protocol"] == "tcp" for one in listeners)  # from a tcp-route
    if len(list(listeners_without_tls(entry))) == len(listeners) and not may_get_certificate:
        reason = "every listener would serve plain text: give one TLS.Certificates, or remove these settings"
        yield Ineffective(("TLS",), reason, entry["TLS"])


def _mesh(entry: Json) -> Iterator[Ineffective]:
    return (Ineffective(("TLS",), text, text) for text in tls_conflicts(entry.get("TLS", {})))


_OF_KIND: dict[str, Callable[[Json], Iterator[Ineffective]]] = {
    INTENTIONS: _intentions,
    "api-gateway": _api_gateway,
    "http-route": _http_route,
    "ingress-gateway": _ingress,
    "mesh": _mesh,
    "proxy-defaults": _proxy_defaults,
    "rate-limit": _rate_limit,
    "service-defaults": _service_defaults,
    "terminating-gateway": _terminating,
}

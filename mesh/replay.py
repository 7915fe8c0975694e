"""Replay recorded traffic against proposed intentions, and suggest intentions that allow exactly the recorded traffic.

The flow log records no headers or JWTs, and only classes of paths, such as `/users/*/cart`. If a permission tests
something that was not recorded, both the best and the worst case are evaluated. If their decisions differ, the result
is reported as unknown.
"""

from collections import Counter
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from rostra.acl.intention import ANY, spelled
from rostra.acl.intention_marks import split_source
from rostra.acl.permission import HttpIntention, HttpRequest, decide_request, plain_path
from rostra.mesh import paths
from rostra.mesh.entries import INTENTIONS
from rostra.mesh.fields import Json
from rostra.mesh.flows import ALLOWED, COUNT, DENIED, DESTINATION, LAST, OTHERS, UNKNOWN, Flow, Tallies, of_one_end
from rostra.mesh.kinds.parts import METHODS, can_be_service
from rostra.mesh.plan import Policy

UNSURE = "unknown"
#: The flow dimensions that `simulate` and `suggest` need.
BY = ("source", "destination", "method", "route", "decision")
#: An edge with fewer calls is marked as rare.
RARE = 10
#: More distinct segments than this below one path are treated as variable, and become a prefix.
_SIBLINGS_MAX = 12
_PERMISSIONS_MAX = 64


class Change(NamedTuple):
    source: str
    destination: str
    method: str
    route: str
    was: str
    becomes: str
    rule: str


def judged(policy: Policy, flow: Flow) -> tuple[str, str]:
    """Return ALLOWED, DENIED or UNSURE for a flow, and the rule that decides."""
    fitting = policy.fitting(*flow[1:3])
    ruling = policy.ruling(*flow[1:3])
    rule = spelled(fitting[0] if fitting else None)
    if OTHERS in flow[1:3]:
        return UNSURE, rule
    if isinstance(ruling, bool):
        return ALLOWED if ruling else DENIED, rule
    if not ruling.permissions:
        return UNSURE, f"{rule}: JWT"
    decision = _of_permissions(ruling.all_permissions, flow, policy.default(flow.source))
    return UNSURE if decision == ALLOWED and ruling.jwt else decision, rule


def simulate(tallies: Tallies, before: Policy, after: Policy) -> dict[Change, tuple[int, int]]:
    """Return the flows whose decision would change, each with its number of calls and the time of the last call."""
    found: dict[Change, tuple[int, int]] = {}
    for flow, tally in of_one_end(tallies, DESTINATION):
        if flow.source == UNKNOWN or flow.is_refused_at_source or before.ruling(*flow[1:3]) == after.ruling(*flow[1:3]):
            continue
        was = judged(before, flow)[0]
        becomes, rule = judged(after, flow)
        was = was if was != UNSURE else flow.decision or ALLOWED
        if was != becomes:
            change = Change(*flow[1:3], flow.method, flow.route, was, becomes, rule)
            calls, last_ms = found.get(change, (0, 0))
            found[change] = calls + tally[COUNT], max(last_ms, tally[LAST])
    return found


def suggest(rows: Iterable[Json], present: Policy, entries: dict[str, Json]) -> Iterator[Json]:
    """Yield a service-intentions entry for each destination that allows the calls recorded in `rows`.

    `rows` come from the flows API. They must be the destinations' reports: a source could otherwise gain access by
    reporting a call that it never made. `present` holds the current intentions, and a suggested entry never allows more
    than they do.
    """
    seen: dict[str, dict[str, list[Json]]] = {}
    for row in rows:
        service = split_source(row["Source"])[1]
        if row["Decision"] == ALLOWED and row["Source"] not in (UNKNOWN, OTHERS) and can_be_service(service):
            seen.setdefault(row["Destination"], {}).setdefault(row["Source"], []).append(row)
    for destination, sources in sorted(seen.items()):
        found = []
        for source, its in sorted(sources.items()):
            ruling = present.ruling(source, destination)
            if ruling is False:
                continue
            # Keep existing permissions: they may test headers and claims, which the flow log does not record.
            permissions = (
                _kept_permissions(ruling, its, present.default(source)) if isinstance(ruling, HttpIntention) else []
            )
            is_wide = False
            if not permissions and present.speaks_http(destination):
                permissions = _permissions(its)
                is_wide = not permissions or any(one["HTTP"].get("PathPrefix") == "/" for one in permissions)
                if permissions and present.default(source):
                    permissions.append({"Action": "deny", "HTTP": {"PathPrefix": "/"}})
            calls = sum(row["Requests"] for row in its)
            last = max(row["Last"] for row in its)
            about = f"{'RARE: ' * (calls < RARE)}{'WIDE, any path: ' * is_wide}{calls} calls, the last on {last[:10]}"
            rule: Json = {"Permissions": permissions} if permissions else {"Action": "allow"}
            site, service = split_source(source)
            found.append({"Name": service, **({"Peer": site} if site else {}), "Description": about} | rule)
        kept = {key: value for key, value in entries.get(destination, {}).items() if key != "Sources"}
        yield {"Kind": INTENTIONS, "Name": destination} | kept | {"Sources": [*found, {"Name": ANY, "Action": "deny"}]}


def _of_permissions(permissions: tuple[Json, ...], flow: Flow, default_allow: bool) -> str:
    known = [_as_far_as_known(permission, flow) for permission in permissions]
    request = HttpRequest(flow.method, flow.route if flow.route.startswith("/") else "/")

    def allows(favoured: str) -> bool:
        those = tuple(one for one, fits in known if fits or (fits is None and one["Action"] == favoured))
        intentions = [HttpIntention(*flow[1:3], "deny", those)] if those else []
        return decide_request(*flow[1:3], request, intentions, default_allow).allowed

    if not allows("allow"):
        return DENIED
    is_sure = all(fits is not None for _, fits in known) or (flow.route != paths.ODD and allows("deny"))
    return ALLOWED if is_sure else UNSURE


def _kept_permissions(ruling: HttpIntention, rows: list[Json], default_allow: bool) -> list[Json]:
    """Return an intention's permissions, extended so that the suggested deny of `*` takes none of `rows` from it."""
    permissions = ruling.all_permissions
    if not (default_allow and permissions and permissions[-1]["Action"] == "allow"):
        return list(permissions)
    flows = (Flow(DESTINATION, *ruling[:2], method=row["Method"], route=row["Route"]) for row in rows)
    left = [row for row, flow in zip(rows, flows) if _of_permissions(permissions, flow, False) == DENIED]
    added = _permissions(left) or [{"Action": "allow", "HTTP": {"PathPrefix": "/"}}]
    return [*permissions, *added] if left else list(permissions)


def _as_far_as_known(permission: Json, flow: Flow) -> tuple[Json, bool | None]:
    """Remove the conditions of an L7 permission that cannot be evaluated exactly for a recorded flow.

    The flow log records no headers or JWTs, and often only a path class such as `/users/*`. Return the reduced
    permission, and whether the flow meets the removed conditions: True, False, or None if that is unknown.
    """
    match = dict(permission["HTTP"])
    rest: list[bool | None] = [None] if match.pop("Header", None) or "JWT" in permission else []
    if not flow.method and match.pop("Methods", None):
        rest.append(None)
    if "*" in flow.route or not flow.route.startswith("/"):
        for way in {"PathExact", "PathPrefix", "PathRegex"} & match.keys():
            path = plain_path(match.pop(way))
            fits = paths.fits_deny if permission["Action"] == "deny" else paths.fits
            rest.append(None if way == "PathRegex" else fits(flow.route, path, is_prefix=way == "PathPrefix"))
    if False in rest:
        matches = False
    elif None in rest:
        matches = None
    else:
        matches = True
    return {"Action": permission["Action"], "HTTP": match}, matches


def _permissions(rows: list[Json]) -> list[Json]:
    """Return permissions that allow these calls, or [] if some call cannot be expressed as a permission."""
    methods: dict[tuple[str, str], set[str]] = {}
    siblings = Counter(route.rpartition("/")[0] for route in {row["Route"] for row in rows})
    for row in rows:
        if not row["Route"].startswith("/") or row["Method"] not in METHODS.split():
            return []
        parent = row["Route"].rpartition("/")[0]
        known, star, _ = (f"{parent}/*" if parent and siblings[parent] > _SIBLINGS_MAX else row["Route"]).partition("*")
        methods.setdefault((known, "PathPrefix" if star else "PathExact"), set()).add(row["Method"])
    found: list[Json] = [
        {"Action": "allow", "HTTP": {way: path, "Methods": sorted(its)}} for (path, way), its in sorted(methods.items())
    ]
    return found if len(found) <= _PERMISSIONS_MAX else []

"""Make a stored rule fail closed if Envoy cannot compile one of its regular expressions.

A write refuses such a rule, but an earlier release may have stored it. A rule that admits requests then matches none.
A rule that restricts or routes requests matches all that it might cover, and a route refuses them.
"""

from rostra.acl.intention_marks import qualified
from rostra.acl.permission import HttpIntention
from rostra.agent.proxies.xds.shapes import Compiled, some
from rostra.mesh import expressions
from rostra.mesh.fields import Json
from rostra.wire.conventions.refused_traffic import REFUSES_SOME, Problem
from rostra.wire.values.pattern import literal_prefix

REFUSES = Problem("the route refuses the requests that it might match", REFUSES_SOME)
_NO_REQUEST = {"Header": ({"Name": ":method", "Present": True, "Invert": True},)}


def errors_in(match: Json) -> dict[tuple[str, int], str]:
    """Return the errors in an HTTP match, by the name of the field and the position in its list."""
    found = {("PathRegex", 0): match.get("PathRegex")}
    found |= {
        (name, i): test.get("Regex") for name in ("Header", "QueryParam") for i, test in enumerate(match.get(name, ()))
    }
    return {at: error for at, expression in found.items() if expression and (error := expressions.error_in(expression))}


def report(compiled: Compiled, match: Json, where: str, result: Problem) -> bool:
    """Add a problem for each error in the HTTP match at `where`, and return whether there is one."""
    errors = errors_in(match)
    for (name, i), error in errors.items():
        field = name if name == "PathRegex" else f"{name}[{i}].Regex"
        compiled.problems.append(problem(f"{where}.{field}", error, result))
    return bool(errors)


def problem(field: str, error: str, result: Problem) -> Problem:
    """Return the problem of an invalid field. `result` says what happens to the traffic meanwhile."""
    return Problem(f"{field}: {error}. Until this is corrected, {result.text}", result.effect)


def widened(match: Json) -> Json:
    """Return a valid HTTP match for all requests that `match` might cover."""
    found = dict(match)
    if (path := match.get("PathRegex")) and expressions.error_in(path):
        del found["PathRegex"]
        found |= some(PathRegex=expressions.widened(path)) or {"PathPrefix": literal_prefix(path) or "/"}
    for name in match.keys() & {"Header", "QueryParam"}:
        found[name] = tuple(filter(None, map(_widened_test, match[name])))
    return found


def of_intention(compiled: Compiled, intention: HttpIntention) -> HttpIntention:
    """Return an intention whose invalid permissions fail closed, and report them."""
    source = qualified(intention.peer, intention.source)
    permissions = []
    for i, permission in enumerate(intention.permissions):
        match = permission["HTTP"]
        is_deny = permission["Action"] == "deny"
        where = f"service-intentions/{intention.destination}: source {source}: Permissions[{i}].HTTP"
        effect = "denies the requests that it might match" if is_deny else "allows nothing"
        if report(compiled, match, where, Problem(f"the permission {effect}", REFUSES_SOME)):
            match = widened(match) if is_deny else _NO_REQUEST
        permissions.append(permission | {"HTTP": match})
    return intention._replace(permissions=tuple(permissions))


def _widened_test(test: Json) -> Json:
    if "Regex" not in test or not expressions.error_in(test["Regex"]):
        return test
    if "Invert" in test:
        return {}
    return {"Name": test["Name"]} | (some(Regex=expressions.widened(test["Regex"])) or {"Present": True})

"""The whole table: the written cases, and those that are derived from the declarations."""

from bench.wide.table import commands, declarations, lookups, objects, own_routes, shared_routes
from bench.wide.table.reasons import reason_for
from bench.wide.table.steps import Case, Cli, Http

WRITTEN = (
    *shared_routes.READS,
    *lookups.LOOKUPS,
    *own_routes.READS,
    *shared_routes.WRITES,
    *own_routes.WRITES,
    *commands.SHARED,
    *commands.OWN,
)
#: A command that ends in one of these words changes nothing.
_READING_VERBS = ("list", "status", "get-config")


def all_cases() -> list[Case]:
    """Return the cases in the order in which they run: reads first, because writes leave history behind."""
    written = {declarations.declaration_of(case.step) for case in WRITTEN}
    others = [name for name in declarations.all_declarations() if name not in written and not reason_for(name)]
    derived = [case for name in others if (case := derive(name))]
    return sorted([*WRITTEN, *derived], key=lambda case: (case.runs_last, not case.is_read))


def is_shared(case: Case) -> bool:
    """Return whether Consul runs this case too."""
    return declarations.is_in_consul(declarations.declaration_of(case.step))


def derive(declaration: str) -> Case | None:
    """Return the case of a read that needs only the named objects. Nothing that could write is derived."""
    if declaration.startswith("rostra ") and declaration.split()[-1] in _READING_VERBS:
        return Case(Cli(declaration.removeprefix("rostra ")), is_read=True)
    if declaration.startswith("GET ") and (path := _with_variables(declaration.removeprefix("GET "))):
        return Case(Http("GET", path), is_read=True)
    return None


def _with_variables(path: str) -> str:
    """Replace each placeholder by its variable. Return "" if there is no such variable.

    `{node}` becomes `$node`. The placeholders `{id}` and `{name}` take the noun before them, as in `$policy_id`.
    """
    known = {*objects.NAMES, *(name for step in (*objects.SETUP, *objects.OWN_SETUP) for name in step.keeps)}
    segments: list[str] = []
    for segment in path.split("/"):
        if not segment.startswith("{"):
            segments.append(segment)
            continue
        name = segment.strip("{}")
        if name in ("id", "name"):
            noun = next(word for word in reversed(segments) if word != name)
            name = f"{noun.replace('-', '_')}_{name}"
        if name not in known:
            return ""
        segments.append(f"${name}")
    return "/".join(segments)

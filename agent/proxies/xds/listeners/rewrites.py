"""Find the requests that a route rewrites into the path of another rule, which has a JWT or a network list.

If `/v1/` is rewritten to `/`, then `/v1/admin` is a *source* of `/admin`, and needs the same protection.
"""

import re
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from rostra.acl.equivalents import is_denied_path
from rostra.acl.permission import plain_path, reads_path
from rostra.agent.proxies.xds import invalid_matches, shapes
from rostra.mesh.fields import Json
from rostra.wire.values.pattern import literal_prefix

#: The key under which a route has its `Rewrite` until the protections are added.
KEY = "rostra.rewrite"


class Rewrite(NamedTuple):
    """A route replaces the path, or the prefix, of the HTTP match `match` with `path`."""

    match: Json
    path: str
    #: A service-router asks for it. Unlike a gateway's rule, that cannot make an exception from a protection.
    is_of_router: bool


def marked(routes: Iterable[Json], match: Json, to: Json, *, is_of_router: bool = False) -> Iterator[Json]:
    """Yield the routes of an HTTP match, with the rewrite of their destination `to` if it has one."""
    mark = {KEY: Rewrite(match, to["PrefixRewrite"], is_of_router)} if "PrefixRewrite" in to else {}
    return (route | mark for route in routes)


def sources(route: Json, own: Json, guarded: Json, unguarded: Iterable[Json]) -> list[Json]:
    """Return HTTP matches for the requests that a route of the match `own` rewrites into the match `guarded`.

    `unguarded` has the matches of the service's rules without that protection. Those below `guarded` stay open.
    """
    guarded = invalid_matches.widened(guarded)
    if KEY not in route or not reads_path(guarded):
        return []
    rewrite = route[KEY]
    if _is_below(own, guarded) and _is_below({"PathPrefix": rewrite.path}, guarded):
        return []
    exceptions = [
        {"Name": ":path", "Regex": _with_query(source), "Invert": True}
        for one in unguarded
        if len(one) == 1 and _is_below(one, guarded)
        for source in _literal_sources(rewrite, one)
    ]
    others = {name: value for name, value in guarded.items() if not name.startswith("Path")}
    others |= shapes.some(Header=[*guarded.get("Header", ()), *exceptions])
    return [others | path for path in _paths(rewrite, guarded)]


def _paths(rewrite: Rewrite, guarded: Json) -> Iterator[Json]:
    """Yield the paths that `rewrite` turns into a path of `guarded`, or into another spelling of one."""
    start = _start(guarded)
    new = plain_path(rewrite.path)
    old = rewrite.match.get("PathPrefix")
    if "PathRegex" not in guarded and is_denied_path(new, start, is_prefix="PathPrefix" in guarded):
        is_exception = not rewrite.is_of_router and _is_below({"PathPrefix": new}, guarded)
        if old and not new.endswith("/") and ("PathExact" in guarded or len(new) < len(start)):
            yield {"PathExact": old}
            yield {"PathPrefix" if "PathPrefix" in guarded else "PathExact": old + "/"}
        elif not is_exception:
            yield {"PathExact": old} if old and "PathExact" in guarded else {"PathPrefix": "/"}
        return
    if not old:
        return
    joints = [old]
    if new.endswith("/") and not old.endswith("/"):  # what follows the prefix begins a segment
        joints += [old + "/", old + "./"]
        yield {"PathPrefix": old + "../"}
    if start.lower().startswith(new.lower()):
        way = next(name for name in guarded if name.startswith("Path"))
        rest = guarded[way].removeprefix("^")[len(new) :] if way == "PathRegex" else start[len(new) :]
        if way == "PathRegex" and rest.startswith("+"):  # it repeats the last character of the new path
            rest = re.escape(new[-1]) + "*" + rest[1:]
        yield from ({way: (re.escape(one) if way == "PathRegex" else one) + rest} for one in joints)


def _literal_sources(rewrite: Rewrite, match: Json) -> Iterator[Json]:
    """Yield a path that `rewrite` turns into that of `match`, exactly as it is written."""
    ((way, path),) = match.items()
    old = rewrite.match.get("PathPrefix")
    if rewrite.path == path or (way == "PathPrefix" and rewrite.path.startswith(path)):
        yield {"PathExact": old} if old and way == "PathExact" else {"PathPrefix": "/"}
    elif old and path.startswith(rewrite.path):
        yield {way: old + path[len(rewrite.path) :]}


def _with_query(match: Json) -> str:
    test = shapes.path_test(match)["string_match"]
    return re.escape(test["prefix"]) + ".*" if "prefix" in test else str(test["safe_regex"]["regex"])


def _is_below(match: Json, guarded: Json) -> bool:
    """Return whether `match` names a part of the prefix of `guarded`, and not all of it."""
    prefix = guarded.get("PathPrefix")
    if prefix is None or "PathRegex" in match:
        return False
    return _start(match).removesuffix("/").startswith(prefix) and _start(match).removesuffix("/") != prefix


def _start(match: Json) -> str:
    return plain_path(match.get("PathExact") or match.get("PathPrefix") or literal_prefix(match.get("PathRegex", "")))

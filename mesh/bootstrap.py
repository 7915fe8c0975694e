"""Decide how the entries of `config_entries.bootstrap` are written if some of them are refused.

A refused entry does not hold back the others. A refused service-intentions entry gets a *substitute*, which allows no
call that the entry would deny. The leader and `rostra validate` follow the same plan.
"""

import hashlib
import json
from collections.abc import Generator, Iterator, Sequence
from dataclasses import dataclass

from rostra.acl.intention_marks import split_source
from rostra.mesh.entries import GLOBAL, INTENTIONS, EntryKey, key_of, title
from rostra.mesh.fields import Json
from rostra.mesh.graph import contradictions
from rostra.mesh.kinds.intentions import SITE_IN_NAME

#: How often a single entry is tried. It may need entries that come after it.
PASSES_MAX = 8
#: The key in a substitute's `Meta`. Its value is a hash, which shows whether an operator has edited the entry since.
SUBSTITUTE_KEY = "rostra-bootstrap-substitute"


@dataclass
class Attempt:
    """Entries to write in one transaction. The writer sets `error` if they are refused."""

    entries: Sequence[Json]
    error: str = ""


def attempts(entries: Sequence[Json], problems: dict[EntryKey, str]) -> Iterator[Attempt]:
    """Yield the transactions to try, and add a message to `problems` for each entry that is not written as given."""
    if not entries or not (yield from _error_of(*entries)):
        return
    waiting = [entry for entry in entries if entry["Kind"] != INTENTIONS]
    for _ in range(PASSES_MAX):
        for entry in waiting:
            problems.pop(key_of(entry), None)
            if error := (yield from _error_of(entry)):
                problems[key_of(entry)] = f"{title(entry)} is not written: {error}"
        if all(key_of(entry) in problems for entry in waiting):
            break
        waiting = [entry for entry in waiting if key_of(entry) in problems]
    lost_extensions = {key_of(entry) for entry in waiting if "EnvoyExtensions" in entry}
    for entry in entries:
        if entry["Kind"] == INTENTIONS:
            lacks_extensions = bool(lost_extensions & {GLOBAL, ("service-defaults", key_of(entry)[1])})
            if problem := (yield from _write_intentions(entry, lacks_extensions)):
                problems[key_of(entry)] = problem


def problems_in_new_cluster(entries: Sequence[Json], datacenter: str) -> list[str]:
    """Return the problems that the leader of a cluster without entries would report."""
    problems: dict[EntryKey, str] = {}
    stored: dict[EntryKey, Json] = {}
    for attempt in attempts(entries, problems):
        after = stored | {key_of(entry): entry for entry in attempt.entries}
        changes = [(None, entry) for entry in after.values()]
        errors = [*contradictions(changes, after.get, lambda _: (), datacenter, routes_wait=True)]
        sources = (source for entry in attempt.entries if entry["Kind"] == INTENTIONS for source in entry["Sources"])
        if any(split_source(source["Name"])[0] for source in sources):
            errors.append(SITE_IN_NAME)
        attempt.error = "; ".join(dict.fromkeys(errors))
        if not errors:
            stored = after
    return list(problems.values())


def with_denies_of(entry: Json, duplicate: Json) -> Json:
    """Return a service-intentions entry that also denies the sources which another of the same name restricts."""
    sources = {_caller(source): source for source in entry["Sources"]}
    has_other_jwt = "JWT" in duplicate and duplicate["JWT"] != entry.get("JWT")
    for source in duplicate["Sources"]:
        if has_other_jwt or (source.get("Action") != "allow" and source != sources.get(_caller(source))):
            sources[_caller(source)] = _denied(source)
    return entry | {"Sources": tuple(sources.values())}


def is_substitute(stored: Json) -> bool:
    """Return whether an entry is a substitute that nobody has edited, so that the real entry may replace it."""
    mark = stored.get("Meta", {}).get(SUBSTITUTE_KEY)
    return bool(mark) and stored["Kind"] == INTENTIONS and mark == _hash(stored)


def _error_of(*entries: Json) -> Generator[Attempt, None, str]:
    attempt = Attempt(entries)
    yield attempt
    return attempt.error


def _write_intentions(entry: Json, lacks_extensions: bool) -> Generator[Attempt, None, str]:
    """Write the entry or its substitute, and return the problem, or ""."""
    error = "the EnvoyExtensions that protect it are not written" if lacks_extensions else (yield from _error_of(entry))
    if not error:
        return ""
    denies_all = lacks_extensions or "JWT" in entry
    sources = tuple(
        _denied(source) if denies_all or "Permissions" in source else source
        for source in entry["Sources"]
        if not split_source(source["Name"])[0]
    )
    whole = {"Kind": INTENTIONS, "Name": entry["Name"], "Sources": sources}
    if sources and not (yield from _error_of(whole | {"Meta": {SUBSTITUTE_KEY: _hash(whole)}})):
        denied = "all its sources" if denies_all else "its sources with Permissions"
        return f"{title(entry)} is written only in part, and {denied} are denied: {error}"
    return f"{title(entry)} is not written: {error}"


def _caller(source: Json) -> tuple[str, str]:
    return source.get("Peer", ""), source["Name"].lower()


def _denied(source: Json) -> Json:
    return {name: value for name, value in source.items() if name != "Permissions"} | {"Action": "deny"}


def _hash(entry: Json) -> str:
    rules = sorted((*_caller(source), source.get("Action", "")) for source in entry["Sources"])
    return hashlib.sha256(json.dumps([rules, "JWT" in entry]).encode()).hexdigest()[:16]

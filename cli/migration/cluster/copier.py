"""Compares one kind of object in two clusters, and copies the differences. Both ways of migrating use it."""

import hashlib
import json
import time
from collections import defaultdict
from collections.abc import Mapping
from itertools import islice
from pathlib import Path
from typing import NamedTuple

from rostra.cli.api import ApiError
from rostra.cli.errors import Failed, failing_on_os_error
from rostra.cli.migration.cluster.resources import Resource, each, may_miss
from rostra.cli.output import progress
from rostra.runtime.parsing.inputs import read_json

#: The limit of a record: enough for several million keys.
_RECORD_CHARS_MAX = 512 << 20


class Pass(NamedTuple):
    """The result of comparing one kind of object between Consul and Rostra.

    It says how many objects Consul has, how many were written to Rostra, which differ, and which exist only in Rostra.
    """

    there: int  # in Consul
    written: int
    differ: dict[str, str]  # the difference, by name
    only_here: list[str]


class Lists[Listed](NamedTuple):
    """The listed objects of both clusters, by name."""

    source: dict[str, Listed]
    target: dict[str, Listed]


class Record:
    """The digests of the objects that a migration has copied, loaded from `file`.

    The next run uses the record to tell whether an object has since changed in Consul or in Rostra. Without the record,
    a token that was revoked in Consul would stay valid in Rostra, and a key that a client has written in Rostra would
    be overwritten with Consul's older value. The file holds only names and hashes.

    The attribute `of` holds the digests by kind of object, and then by name. A file that was written for another pair
    of clusters is ignored. Raises Failed if the file cannot be read.
    """

    def __init__(self, file: str, sides: list[str]) -> None:
        self._file = file
        self._sides = sides
        self.of: dict[str, dict[str, str]] = defaultdict(dict)
        try:
            found = read_json(file, _RECORD_CHARS_MAX) if file and Path(file).exists() else {}
            if found and found["sides"] == sides:
                self.of.update({resource: dict(digests) for resource, digests in found["copied"].items()})
        except (OSError, ValueError, LookupError, TypeError, AttributeError) as e:
            raise Failed(
                f"-record: {file} cannot be read ({e}); without a record, Consul's data overwrites every difference"
            ) from None

    def save(self) -> None:
        from rostra.runtime.storage.files import write_if_changed

        if self._file:
            with failing_on_os_error(f"-record: {self._file}"):
                write_if_changed(Path(self._file), json.dumps({"sides": self._sides, "copied": self.of}).encode())


def digest(value: object) -> str:
    return hashlib.blake2b(json.dumps(value, sort_keys=True).encode(), digest_size=16).hexdigest()


def lists_of[Listed, Value](resource: Resource[Listed, Value]) -> Lists[Listed]:
    try:
        source = resource.listed(resource.source)
    except ApiError as e:
        if "ACL support disabled" not in e.text:
            raise
        return Lists({}, {})
    return Lists(source, resource.listed(resource.target))


def compare[Listed, Value](
    resource: Resource[Listed, Value],
    copied: dict[str, str],
    until: float,
    lists: Lists[Listed] | None = None,
    *,
    writes: bool = False,
    deletes: bool = False,
    prunes: bool = False,
) -> Pass:
    """Compare a resource in both clusters, and optionally write and delete objects in Rostra to match Consul.

    `copied` maps each object's name to the digest of the last value that both clusters had. It is updated in place.
    `lists` limits the comparison to some objects.
    """
    source, target = lists or lists_of(resource)
    done = 0
    written = 0
    differ = dict[str, str]()
    names = iter(sorted(source))
    while batch := list(islice(names, resource.batch)):
        if time.monotonic() > until:
            raise Failed("the time limit of -within was reached; run the command again to resume")
        if lists is None:
            progress(f"{done} of {len(source)} {resource.name}")
        done += len(batch)
        wanted = resource.load(resource.source, {name: source[name] for name in batch})
        present = resource.load(resource.target, {name: target[name] for name in batch if name in target})
        other = {}
        for name, one in wanted.items():
            if refusal := resource.refusal(one):
                differ[name] = refusal
                continue
            if present.get(name) == one or (name not in resource.written and copied.get(name) == digest(one)):
                continue  # equal, or changed only in the target
            if name in resource.written and copied.get(name) == digest(one):
                del copied[name]  # it was stored differently than sent, which is not a local change
            if name in copied and copied[name] != digest(present.get(name)):
                differ[name] = "has changed on both sides since it was copied: make them equal"
            else:
                other[name] = one
        why = {name: _difference(one, present.get(name)) for name, one in other.items()}
        if writes and other:
            why = resource.write_all(other, target)
            resource.written |= other.keys()
            written += len(other) - len(why)
            present |= {name: one for name, one in other.items() if name not in why}
        differ |= why
        if resource.is_copied:
            copied |= {name: digest(one) for name, one in wanted.items() if present.get(name) == one}
    only_in_target = target.keys() - source.keys()
    is_pruned = prunes and resource.can_prune
    gone = sorted(only_in_target if is_pruned else only_in_target & copied.keys())
    is_certain = is_pruned and not (gone and may_miss(resource.source))
    why = {} if is_certain else _why_kept(resource, {name: target[name] for name in gone}, copied, deletes=deletes)
    why |= each([name for name in gone if name not in why], lambda name: resource.delete(name, target[name]))
    for name in copied.keys() - source.keys() - why.keys() if writes else ():
        del copied[name]
    return Pass(len(source), written + len(gone) - len(why), differ | why, sorted(only_in_target.difference(gone)))


def _why_kept[Listed, Value](
    resource: Resource[Listed, Value], gone: dict[str, Listed], copied: dict[str, str], *, deletes: bool
) -> dict[str, str]:
    """Return the objects that must stay in Rostra although Consul no longer lists them, each with the reason.

    The parameter `gone` holds the candidates: objects that an earlier run copied or -prune selects, and that Consul
    does not list.
    """
    if not deletes:
        return dict.fromkeys(gone, "was deleted in Consul, and is still here")
    if gone and may_miss(resource.source):
        return dict.fromkeys(
            gone, "was deleted in Consul, or the Consul token cannot read it: use a token with global-management"
        )
    if not resource.can_prune:
        return {}  # a revoked permission is deleted even if it was changed here
    return {
        name: "was deleted in Consul, but has changed here: delete it here, or recreate it in Consul"
        for name, listed in gone.items()
        if digest(resource.load(resource.target, {name: listed}).get(name)) != copied[name]
    }


def _difference(wanted: object, present: object) -> str:
    if present is None:
        return "is not here"
    if not isinstance(wanted, Mapping) or not isinstance(present, Mapping):
        return "has another value here"
    names = sorted(name for name in wanted.keys() | present.keys() if wanted.get(name) != present.get(name))
    return f"differs in {', '.join(names)}"

"""Keeps `config apply` from ending a deny of another writer.

A source has no field for its writer. So `apply` records in the entry's `Meta` a digest of each deny, list of L7 rules
and JWT requirement that it writes for the entry's owner. Whatever has no digest there belongs to another writer.
"""

import hashlib
import json
import re
import textwrap
from collections.abc import Collection, Iterator, Mapping
from typing import NamedTuple

from rostra.acl.intention import ANY, Origin, precedence
from rostra.acl.intention_marks import qualified
from rostra.acl.permission import HttpIntention
from rostra.cli.intention_owners import OWNER
from rostra.mesh.entries import GLOBAL, INTENTIONS, EntryKey
from rostra.mesh.fields import Json
from rostra.mesh.kinds.intentions import providers_of
from rostra.mesh.plan import Policy, plan
from rostra.wire.values.shell import shell_words

_RECORD = "rostra-denies"
_RECORD_KEY = re.compile(rf"{_RECORD}(-[0-9]+)?")
_META_KEYS_MAX = 64
_META_CHARS_MAX = 512
#: L7 rules are compared as if every service spoke HTTP, because the same run may change a protocol.
_ALL_HTTP = {GLOBAL: {"Kind": GLOBAL[0], "Name": GLOBAL[1], "Config": {"protocol": "http"}}}

Entries = dict[EntryKey, Json]


class Setting(NamedTuple):
    """The inputs besides the entries that decide whether a call is allowed.

    `marked` has the source and destination of each deny that the Ansible module has marked as this owner's. `writer`
    tells runs without an owner apart.
    """

    default_allow: bool = True
    origins: Mapping[str, Origin] = {}
    marked: Collection[tuple[str, str]] = ()
    writer: str = ""

    def policy(self, entries: Entries) -> Policy:
        intentions = {key: entry for key, entry in entries.items() if key[0] == INTENTIONS}
        return Policy(intentions | _ALL_HTTP, self.default_allow, origins=self.origins)


def owner_of(entry: Json) -> str:
    return str(entry.get("Meta", {}).get(OWNER, ""))


def has_protections(entries: Entries) -> bool:
    return any(_digests(entry) for key, entry in entries.items() if key[0] == INTENTIONS)


def keep_denies(
    owner: str, wanted: Entries, present: Entries, after: Entries, setting: Setting
) -> dict[EntryKey, list[str]]:
    """Change `after` so that it ends no deny of another writer, and record the owner's own denies in it.

    `wanted` has the entries of the files. Return messages about each entry that therefore differs from the files.
    """
    keys = sorted(key for key in {*present, *after} if key[0] == INTENTIONS and (key in wanted or key not in after))
    foreign = {
        key: _digests(entry) - _own(owner, entry, setting) - _digests(wanted.get(key))
        for key, entry in present.items()
        if key[0] == INTENTIONS
    }
    kept = {key: [*_keep_replaced(key, foreign.get(key, ()), present, after, setting)] for key in keys}
    for key, message in _hold_overriding(keys, foreign, present, after, setting):
        kept[key].append(message)
    for key in (key for key in keys if key in after):
        old = present.get(key, {})
        recorded = _recorded(old) if owner_of(old) == owner_of(after[key]) else set()
        written = _digests(wanted.get(key)) if owner_of(after[key]) == owner else set()
        marks = {digest: _mark(digest, owner_of(after[key]), setting) for digest in _digests(after[key])}
        own = {mark for digest, mark in marks.items() if mark in recorded or digest in written}
        after[key] = _with_record(after[key], own)
        for provider in (("jwt-provider", name.lower()) for name in providers_of(after[key])):
            if kept[key] and provider in present:
                after.setdefault(provider, present[provider])
    return {key: messages for key, messages in kept.items() if messages}


def _keep_replaced(
    key: EntryKey, foreign: Collection[str], present: Entries, after: Entries, setting: Setting
) -> Iterator[str]:
    """Put back what another writer has added to one entry, unless the files are at least as strict."""
    if not foreign:
        return
    old = present[key]
    sources = _sources(after.get(key))
    loosened = _loosened(key, present, after, setting) if any("Permissions" in one for one in old["Sources"]) else ()
    for identity, source in _sources(old).items():
        name = _name(source)
        if _digest(source) in foreign and (_is_deny(source) or name in loosened):
            sources[identity] = source
            what = "the deny" if _is_deny(source) else "the L7 rules of"
            yield (
                f"Kept {what} {name} => {old['Name']}, which another writer made. Copy it into the files, or end it"
                f" with: rostra intention delete {shell_words(name, old['Name'])}"
            )
    _set_sources(after, key, sources, old)
    if key in after and "JWT" not in after[key] and "JWT" in old and _hash(old["JWT"]) in foreign:
        after[key] = after[key] | {"JWT": old["JWT"]}
        yield (
            f"Kept the JWT requirement of {old['Name']}, which another writer made. Copy it into the files, or end it"
            " by writing the entry with rostra config write"
        )


def _loosened(key: EntryKey, present: Entries, after: Entries, setting: Setting) -> set[str]:
    """Return the sources of a present entry that refuse a request which may be allowed afterwards."""
    deciding = (key, (INTENTIONS, ANY))
    old, new = (setting.policy({one: state[one] for one in deciding if one in state}) for state in (present, after))
    effects = (one for one in plan(old, new) if one.destination == key[1] and one.outcome != "denied")
    winners = (winner for one in effects for winner in old.fitting(one.source, one.destination)[:1])
    return {qualified(one.peer, one.source) for one in winners if one.destination.lower() == key[1]}


def _hold_overriding(
    keys: list[EntryKey], foreign: Mapping[EntryKey, set[str]], present: Entries, after: Entries, setting: Setting
) -> Iterator[tuple[EntryKey, str]]:
    """Undo each change that would let a call pass by outranking another writer's deny.

    A deny of `* => *` is a default, and exists to be outranked.
    """
    old = setting.policy(present)
    new = setting.policy(after)
    denies = [
        deny
        for key, digests in foreign.items()
        for source in present[key]["Sources"]
        if _digest(source) in digests and (_name(source), key[1]) != (ANY, ANY)
        if (deny := new.of.get(key[1], {}).get(_name(source)))
    ]
    for key in keys if denies else ():
        previous = _sources(present.get(key))
        sources = _sources(after.get(key))
        for identity, source in (previous | sources).items():
            if _rule(previous.get(identity)) == _rule(sources.get(identity)):
                continue
            if deny := next((one for one in denies if _is_overridden(one, source, key[1], old, new)), None):
                sources.pop(identity, None)
                sources |= {identity: previous[identity]} if identity in previous else {}
                pair = qualified(deny.peer, deny.source), deny.destination
                yield (
                    key,
                    f"Left {_name(source)} => {key[1]} as it was, because the change would override the deny"
                    f" {' => '.join(pair)} of another writer. Make this exception with rostra intention, or end the"
                    f" deny with: rostra intention delete {shell_words(*pair)}",
                )
        _set_sources(after, key, sources, present.get(key, {}))


def _is_overridden(deny: HttpIntention, source: Json, destination: str, old: Policy, new: Policy) -> bool:
    """Return whether a call that both the deny and the changed source match was refused, and no longer is."""
    if precedence(source["Name"], destination) < precedence(deny.source, deny.destination):
        return False
    services = {source["Name"], deny.source} - {ANY} or {ANY}
    destinations = {destination, deny.destination.lower()} - {ANY} or {ANY}
    if len(services) > 1 or len(destinations) > 1:
        return False
    call = qualified(source.get("Peer", "") or deny.peer, services.pop()), destinations.pop()
    was_refused = old.ruling(*call) is False or _places(old.fitting(*call)[:1]) == _places([deny])
    return was_refused and deny in new.fitting(*call)[1:] and new.ruling(*call) is not False


def _places(intentions: list[HttpIntention]) -> list[tuple[str, str, str]]:
    return [(one.peer, one.source, one.destination.lower()) for one in intentions]


def _sources(entry: Json | None) -> dict[tuple[str, str], Json]:
    """Return an entry's sources by peer and name. Names that differ only in case replace each other."""
    return {(one.get("Peer", ""), one["Name"].lower()): one for one in (entry or {}).get("Sources", ())}


def _set_sources(after: Entries, key: EntryKey, sources: Mapping[tuple[str, str], Json], old: Json) -> None:
    if sources:
        after[key] = after.get(key, old) | {"Sources": tuple(sources.values())}
    else:
        after.pop(key, None)


def _name(source: Json) -> str:
    return qualified(source.get("Peer", ""), source["Name"])


def _is_deny(source: Json) -> bool:
    return source.get("Action") == "deny"


def _rule(source: Json | None) -> list[object]:
    return [_name(source), source.get("Action", ""), source.get("Permissions", ())] if source else []


# -- the record -------------------------------------------------------------------------------------------------------


def _own(owner: str, entry: Json, setting: Setting) -> set[str]:
    marked = {_digest(one) for one in entry["Sources"] if (_name(one), entry["Name"].lower()) in setting.marked}
    recorded = _recorded(entry) if owner_of(entry) == owner else set()
    return marked | {digest for digest in _digests(entry) if _mark(digest, owner, setting) in recorded}


def _mark(digest: str, owner: str, setting: Setting) -> str:
    """Return the word that records a digest. Without an owner, only a run with the same files recognizes it."""
    return digest if owner else _hash([digest, setting.writer])


def _recorded(entry: Json) -> set[str]:
    return {word for key, text in entry.get("Meta", {}).items() if _RECORD_KEY.fullmatch(key) for word in text.split()}


def _with_record(entry: Json, digests: set[str]) -> Json:
    """Return the entry with these digests in its `Meta`. A digest that does not fit is left out, so its deny stays."""
    meta = {key: value for key, value in entry.get("Meta", {}).items() if not _RECORD_KEY.fullmatch(key)}
    lines = textwrap.wrap(" ".join(sorted(digests)), _META_CHARS_MAX)[: max(0, _META_KEYS_MAX - len(meta))]
    meta |= {f"{_RECORD}-{number}" if number > 1 else _RECORD: line for number, line in enumerate(lines, 1)}
    rest = {name: value for name, value in entry.items() if name != "Meta"}
    return rest | {"Meta": dict(sorted(meta.items()))} if meta else rest


def _digests(entry: Json | None) -> set[str]:
    """Return the digest of each part of a service-intentions entry that refuses calls."""
    if entry is None:
        return set()
    found = {_digest(source) for source in entry["Sources"] if source.get("Action") != "allow"}
    return found | {_hash(entry["JWT"])} if "JWT" in entry else found


def _digest(source: Json) -> str:
    return _hash(_rule(source))


def _hash(value: object) -> str:
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()[:10]

"""Validates the rows that the primary sends. Nothing is skipped, because a skipped row could be a deny.

These are stored rows, not new writes: whatever any release could store must pass.

This is not part of the state machine, whose behaviour may never change: a later version may accept more.
"""

import json
import re
from typing import Any

import msgpack

from rostra.acl import templates
from rostra.acl.intention import precedence
from rostra.acl.rules import read_rules
from rostra.mesh.entries import INTENTIONS, decode, field_of_level_12, lines
from rostra.mesh.fields import Json
from rostra.runtime.parsing.hcl import parse_entries
from rostra.server.federation.replication.protocol import CHUNK_ROWS, Stopped
from rostra.server.state.access.acl import (
    ANONYMOUS,
    LINKS_MAX,
    RULES_BYTES_MAX,
    TEXT_CHARS_MAX,
    HashKeyRow,
    PolicyRow,
    RoleRow,
    TokenRow,
)
from rostra.server.state.engine.normalize import canonical
from rostra.server.state.engine.rows import ConfigEntryRow, IntentionRow
from rostra.server.state.engine.transaction import Key
from rostra.server.state.federation.replication import REPLICATED, Change, is_replicated
from rostra.server.state.mesh.config_entry import IntentionIndexRow
from rostra.server.state.mesh.intention import SetIntention
from rostra.wire.codec import decode_row
from rostra.wire.errors import RostraError
from rostra.wire.feature_level import LEVEL, newer_fields
from rostra.wire.values.text import printable

#: The last millisecond of the year 9999, which is the latest time that the API can show. It also limits indexes.
NUMBER_MAX = 253_402_300_799_999
_HEX_256 = re.compile(r"[0-9a-f]{64}")
_WITH_PAIR_KEYS = ("intentions", "entries")
#: The texts of the parser's remarks about a keyword that it does not know.
_UNKNOWN_KEYWORD = ("is not a resource", "has no effect in the rule")


def validated(chunk: bytes, level: int, primary_level: int) -> list[Change]:
    """Decode and validate the changes of a "rows" message. Raises Stopped. Safe to call in a thread.

    `level` is this cluster's feature level, and `primary_level` the primary's.
    """
    unpacker = msgpack.Unpacker(use_list=False, max_buffer_size=max(1, len(chunk)))
    changes: list[Change] = []
    what = "a row"
    done = 0
    try:
        unpacker.feed(chunk)
        for name, key, fields in unpacker:
            what = _described(name, key, fields)
            require(len(changes) < CHUNK_ROWS, f"a message has more than {CHUNK_ROWS} rows")
            changes.append((name, key, _row(name, key, fields, level, primary_level > LEVEL)))
            what = "a row"
            done = unpacker.tell()
        require(done == len(chunk), "it is incomplete")
    except Exception as e:  # the decoders raise many types for bad input
        reason = printable(e.message if isinstance(e, RostraError) else str(e) or type(e).__name__)
        hint = f"upgrade this datacenter to feature level {primary_level}, or " if primary_level > level else ""
        raise Stopped(
            f"the primary sent {what}, which this datacenter cannot apply ({reason}):"
            f" {hint}change or delete it at the primary",
            "the primary sent a row that this datacenter cannot apply",
        ) from None
    return changes


def _described(table: object, key: object, fields: object) -> str:
    """Name a row, which is not validated yet, as an operator knows it."""

    def quoted(text: object) -> str:
        return repr(str(text)[:128])

    match table, key, fields:
        case "policies", _, {"name": name}:
            return f"the policy {quoted(name)}"
        case "roles", _, {"name": name}:
            return f"the role {quoted(name)}"
        case "tokens", _, {"name": name} | {"description": name}:
            return f"the token {quoted(name)} with the AccessorID {quoted(key)}"
        case "tokens", _, _:
            return f"the token with the AccessorID {quoted(key)}"
        case "intentions", (source, destination), _:
            return f"the intention {quoted(source)} => {quoted(destination)}"
        case "entries", (kind, name), _:
            return f"the configuration entry {quoted(f'{kind}/{name}')}"
        case "hash_keys", _, _:
            return "a key for token hashes"
    return f"the row {quoted(key)} of the table {quoted(table)}"


def _row(name: str, key: Any, fields: Any, level: int, is_from_newer: bool) -> object:
    require(name in REPLICATED, "this table is not replicated")
    is_pair = type(key) is tuple and len(key) == 2 and all(type(part) is str for part in key)
    require(is_pair if name in _WITH_PAIR_KEYS else type(key) is str, "its key is malformed")
    row = None if fields is None else decode_row(REPLICATED[name], fields, name)
    require(is_replicated(name, key, row), "local tokens and private keys are never replicated")
    if row is None:
        return None
    for field, since in newer_fields(REPLICATED[name]).items():
        require(since <= level or field not in fields, f"its field {field} needs feature level {since}")
    for field, value in fields.items():
        require(type(value) is not int or field == "drain_ms" or 0 <= value <= NUMBER_MAX, f"{field} is out of range")
    if isinstance(row, PolicyRow):
        require(len(row.rules) <= RULES_BYTES_MAX, "its rules are too long")
    if isinstance(row, ConfigEntryRow) and level < 12:
        newer = field_of_level_12(row.entry)
        require(not newer, f"its field {newer} needs feature level 12")
    own_key, row = _checked(row, is_from_newer)
    require(key == own_key, "it has another key")
    return row


def _checked(row: object, is_from_newer: bool) -> tuple[Key, object]:
    """Return a valid row's key, and the row in its normal form."""
    match row:
        case HashKeyRow():
            require(bool(_HEX_256.fullmatch(row.key)), "it is not a key")
            return row.key, row
        case PolicyRow():
            _check_policy(row, is_from_newer)
            return row.id, row
        case RoleRow():
            _check_links(row)
            return row.id, row
        case TokenRow():
            _check_links(row)
            is_valid = not row.hash if row.accessor == ANONYMOUS else bool(_HEX_256.fullmatch(row.hash))
            require(is_valid, "its hash is malformed")
            return row.accessor, row
        case IntentionRow():
            return (row.source, row.destination), _checked_intention(row)
        case ConfigEntryRow():
            entry = _checked_entry(row.entry)
            return (entry["Kind"], entry["Name"].lower()), row._replace(entry=entry)
    assert isinstance(row, IntentionIndexRow)
    return row.destination, row


def _check_policy(row: PolicyRow, is_from_newer: bool) -> None:
    """Check a policy. A rule that this version skips has no effect at the primary either, unless that is newer."""
    require(max(len(row.name), len(row.description)) <= TEXT_CHARS_MAX, "a text is too long")
    if not is_from_newer:
        return
    for remark in read_rules(parse_entries(row.rules, is_stored=True).entries).remarks:
        require(not any(text in remark.text for text in _UNKNOWN_KEYWORD), remark.text)


def _check_links(row: RoleRow | TokenRow) -> None:
    roles = row.roles if isinstance(row, TokenRow) else ()
    require(len(row.policies) + len(roles) + len(row.identities) <= LINKS_MAX, "it has too many links")
    require(max(len(row.name), len(row.description)) <= TEXT_CHARS_MAX, "a text is too long")
    for template, name, _ in row.identities:
        problem = templates.problem(template, name)
        require(not problem, problem)


def _checked_intention(row: IntentionRow) -> IntentionRow:
    for problem in SetIntention(row.source, row.destination, row.action).problems():
        raise ValueError(problem)
    require(row.action == "deny" or not (row.permissions or row.jwt), "it allows connections despite its L7 rules")
    require(row.precedence == precedence(row.source, row.destination), "its precedence is wrong")
    if not (row.permissions or row.jwt or row.drain_ms):
        return row
    # The legacy API accepts names that an entry cannot have, and limits the sizes of the two parts separately.
    given = SetIntention(
        "a", "b", "" if row.permissions else "deny", permissions=row.permissions, drain_ms=row.drain_ms
    )
    (source,) = _decoded(given.entry)["Sources"]
    head = _checked_entry({"Kind": INTENTIONS, "Name": "b", "JWT": row.jwt}) if row.jwt else {}
    return row._replace(permissions=source.get("Permissions", ()), jwt=head.get("JWT", {}))


def _checked_entry(entry: Json) -> Json:
    if entry.get("Kind") != INTENTIONS:
        decoded = _decoded(entry)
        require(decoded["Kind"] == entry.get("Kind"), "its kind is misspelled")
        return decoded
    require("Sources" not in entry, "intentions are replicated as rows of their own")
    decoded = _decoded(entry | {"Sources": ({"Name": "a", "Action": "deny"},)})
    return {name: value for name, value in decoded.items() if name != "Sources"}


def _decoded(entry: Json) -> Json:
    json.dumps(entry, allow_nan=False)  # msgpack has types that free-form fields must not contain
    decoded, errors = decode(entry)
    require(not errors, lines(errors))
    found: Json = canonical(decoded)
    return found


def require(is_valid: bool, problem: str) -> None:
    if not is_valid:
        raise ValueError(problem)

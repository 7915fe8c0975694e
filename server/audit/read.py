"""Reads and verifies the audit log, in a subprocess of the server.

    python -m rostra.server.audit.read          with a query as JSON on stdin, see `Query`

The output is one JSON object per line. The `Chain` field of each line is a hash of that line and of the previous line's
`Chain`. The server's key signs the last hash, so `check_lines` can verify saved output on any machine. The output
contains no KV values, secrets or token hashes.
"""

import base64
import contextlib
import hashlib
import json
import os
import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import Any

import msgpack

from rostra.runtime.clocks.timestamps import show_time
from rostra.runtime.observability import log_queue
from rostra.runtime.storage import damaged_files
from rostra.server.audit.outcomes import Outcome, RecordedOutcomes
from rostra.server.audit.trail import CHAIN, DAMAGED, LENGTH, UNFINISHED, digest, next_link, read_chain, segments_in
from rostra.server.raft.persistence.journal_format import COMMIT, ENTRY, RESET, TRUNC_FROM, DamagedJournal, logged
from rostra.server.state.engine.actor import read_actor, without_subject
from rostra.server.state.engine.entry import Entry, UnknownEntry, decode_entry
from rostra.server.state.engine.outcomes import MORE, NAME_CHARS_MAX

BATCH = b"\x00"
#: The command fields that name the changed object. None of them holds a value.
_NAMING = (
    *("key", "prefix", "name", "node", "id", "accessor", "source", "destination", "service", "service_id", "check_id"),
    *("method", "session", "token", "policy", "role", "kind", "trusts_secret", "why"),
)
#: The `key` of this command is no name, but the secret with which tokens are hashed.
_BEGIN_ACLS = "acl.begin"
_TEXT_CHARS_MAX = 200
#: A line names this many operations of a transaction or changed objects, and those that a search has found.
_PARTS_SHOWN = 8
_UNKNOWN = Outcome()
Line = dict[str, Any]


@dataclass(frozen=True)
class Query:
    """A query of the audit log. `directory` is the server's data directory, and `committed` is the index of the last
    entry that the server has applied. `descriptions` are those of the existing tokens, and `unwritten` has the index
    and the hexadecimal note of the entries whose outcomes may not be in the files yet.

    The query selects the last `limit` matching entries. A `limit` of 0 selects all of them. The filters `actor`, `kind`
    and `name` match substrings. If `name` is a key, it also matches the commands that change a tree with that key.
    """

    directory: str
    committed: int
    limit: int = 0
    actor: str = ""
    kind: str = ""
    name: str = ""
    outcome: str = ""
    verify: bool = False
    since_ms: int = 0
    until_ms: int = sys.maxsize
    descriptions: Mapping[str, str] = field(default_factory=dict)
    unwritten: Sequence[tuple[int, str]] = ()

    def select(self, index: int, entry: Entry, outcome: Outcome = _UNKNOWN, description: str = "") -> Line | None:
        """Return an entry's line if the entry matches."""
        if not self.since_ms <= entry.at_ms <= self.until_ms or self.kind not in entry.kind:
            return None
        authors = (entry.actor, read_actor(entry.actor).subject, description)
        if self.outcome not in ("", outcome.word) or not any(self.actor in author for author in authors):
            return None
        line = shown(index, entry, outcome, description)
        if outcome.changed and self.name:
            if names := [name for name in outcome.changed if self.name[:NAME_CHARS_MAX] in name]:
                return {**line, "Changed": list(dict.fromkeys([*line["Changed"], *names[:_PARTS_SHOWN]]))}
            if MORE not in outcome.changed[-1:]:  # so a prefix in its fields covers no other key
                return line if self.name in " ".join(line["On"]) else None
        if self.name in " ".join(line["On"]) or self._changes_key(entry.kind, entry.args):
            return line
        for number, (kind, args) in enumerate(_parts(entry.args)):
            names = [f"{kind}: {name}" for name in _names(args)]
            if self.name in " ".join(names) or self._changes_key(kind, args):
                return line if number < _PARTS_SHOWN else {**line, "On": line["On"] + names}
        return None

    def _changes_key(self, kind: str, args: dict[str, Any]) -> bool:
        """Return whether a command affects the key in `name`, or a key that begins with it."""
        label, equals, _ = self.name.partition("=")
        if not kind.startswith(("kv.", "history.undo")) or (equals and label != "key"):
            return False
        key = self.name.removeprefix("key=")
        if isinstance(prefix := args.get("prefix"), str):
            return key.startswith(prefix) or prefix.startswith(key)
        return str(args.get("key", "")).startswith(key)  # a line shows only the start of a long key


# -- what is in the segments -------------------------------------------------------------------------------------------


def entries(paths: Iterable[Path], committed: int) -> Iterator[tuple[int, int, Entry]]:
    """Yield (Raft index, position in the batch, entry) for the entries of these segments up to `committed`."""
    waiting: dict[int, bytes] = {}  # appended, but not known to be committed
    for path in paths:
        for kind, index, command in logged(str(path), path.read_bytes(), int(path.name[8:])):
            if kind == ENTRY:
                waiting[index] = command
            elif kind in (TRUNC_FROM, RESET):
                for later in [i for i in waiting if i >= index or kind == RESET]:
                    del waiting[later]
            elif kind == COMMIT:
                yield from _committed(waiting, min(index, committed))
    yield from _committed(waiting, committed)


def _committed(waiting: dict[int, bytes], committed: int) -> Iterator[tuple[int, int, Entry]]:
    for index in [i for i in waiting if i <= committed]:
        command = waiting.pop(index)
        if command[:1] == BATCH:
            for position, data in enumerate(msgpack.unpackb(memoryview(command)[1:])):
                with contextlib.suppress(UnknownEntry):  # written by a later version
                    yield index, position, decode_entry(data)


def shown(index: int, entry: Entry, outcome: Outcome, description: str) -> Line:
    changed = list(dict.fromkeys(outcome.changed or ()))
    if len(changed) > _PARTS_SHOWN:
        changed[_PARTS_SHOWN:] = [MORE]
    subject = read_actor(entry.actor).subject
    return {
        "Index": index,
        "At": show_time(entry.at_ms / 1000),
        "Actor": without_subject(entry.actor),
        **({"Subject": subject} if subject else {}),
        **({"TokenDescription": description} if description else {}),
        "Source": entry.source,
        "Request": f"{entry.client_id}/{entry.sequence}" if entry.client_id else "",
        "Kind": entry.kind,
        "Outcome": outcome.word,
        "On": [] if entry.kind == _BEGIN_ACLS else list(_names(entry.args)),
        **({"Changed": changed} if changed else {}),
    }


def _names(args: dict[str, Any]) -> Iterator[str]:
    for name in _NAMING:
        value = args.get(name)
        if isinstance(value, bool) or (isinstance(value, str) and (value or name == "prefix")):
            yield f"{name}={str(value)[:_TEXT_CHARS_MAX]}"
        elif isinstance(value, dict):
            yield from (f"{name}.{one}" for one in _names(value))
    for accessor in args.get("accessors", ()):
        yield f"accessor={accessor[:_TEXT_CHARS_MAX]}"
    if "write_index" in args:
        yield f"index={args['write_index']}"
    for entry in args.get("writes", ()):
        yield f"write={entry['Kind']}/{entry['Name']}"
    for title in args.get("deletes", ()):
        yield f"delete={title[:_TEXT_CHARS_MAX]}"
    for part in _parts(args)[:_PARTS_SHOWN]:
        yield from (f"{part[0]}: {one}" for one in _names(part[1]))


def _parts(args: dict[str, Any]) -> tuple[Any, ...]:
    parts = args.get("parts")
    return parts if isinstance(parts, tuple) else ()


def found(query: Query) -> Iterable[Line]:
    """Return the audit records that match the query. With a limit, read only as many of the newest segments as
    needed.
    """
    server = Path(query.directory) / "server"
    paths = segments_in(server / "audit") + segments_in(server / "raft")
    few = 1 if query.limit else len(paths)
    while True:
        fitting = _matches(query, paths[-few:] if few else [])
        if not query.limit:
            return fitting
        last = deque(fitting, query.limit)
        if len(last) == query.limit or few >= len(paths):
            return last
        few *= 2


def _matches(query: Query, paths: list[Path]) -> Iterator[Line]:
    recorded = RecordedOutcomes(paths, ((index, bytes.fromhex(note)) for index, note in query.unwritten))
    descriptions = {**recorded.descriptions, **query.descriptions}
    for index, position, entry in entries(paths, query.committed):
        description = descriptions.get(read_actor(entry.actor).accessor, "")
        if line := query.select(index, entry, recorded.of(index, position), description):
            yield line


# -- whether all is as it was written ----------------------------------------------------------------------------------


def verified(directory: Path, is_ours: Callable[[bytes, bytes], bool]) -> Iterator[Line]:
    """Yield each segment's integrity state. `is_ours(signature, data)` verifies this server's signature."""
    trail = directory / "server" / "audit"
    link = ""
    present = {path.name: path for path in segments_in(trail)}
    oldest = min(present, default="")  # only the oldest segments are deleted to make room
    line_count = _stored_line_count(trail)  # before `chain`, which the server may be extending
    chain = read_chain(trail).expecting(line_count)
    repair: dict[str, str] = {}  # the latest line that records a repair
    for line in chain.lines:
        name = line["segment"]
        expected = next_link(link, line)
        if name in (UNFINISHED, DAMAGED):
            repair = line
        is_signed_late = line["at"] == repair.get("at")
        path = present.pop(name, None)
        if expected != line.get("link"):
            problem = "the line of this segment in `chain`, or the one before, was changed"
        elif not is_ours(base64.b64decode(str(line.get("signature"))), expected.encode()):
            problem = "its line in `chain` is not signed by this server"
        elif path is not None and digest(path) != line["sha256"]:
            problem = _damage(path, "it was changed after entry {}, or with its checksums")
        elif path is not None and is_signed_late:
            unproven = "it was signed after `chain` was damaged: compare it with the audit log of another server"
            problem = _damage(path, unproven if repair["segment"] == DAMAGED else "")
        elif path is None and oldest and name > oldest:
            problem = "it is missing, although an older segment is kept"
        else:
            problem = ""
        link = str(line.get("link"))
        if problem:
            state = "changed"
        elif line is repair:
            state = "repaired"
            problem = f"the server rebuilt `chain` at {line['at']}"
        elif path is not None:
            state = "signed after a repair" if is_signed_late else "whole"
        else:
            state = "no longer kept"
        yield {"Segment": name, "State": state, **({"Problem": problem} if problem else {})}
    if chain.damage:
        state = "unfinished" if chain.damage == UNFINISHED else "changed"
        yield {"Segment": chain.damage, "State": state, "Problem": f"the server has yet to repair {trail / CHAIN}"}
    for name in present:
        yield {"Segment": name, "State": "not sealed yet"}
    yield from _gaps(segments_in(trail) + segments_in(trail.with_name("raft")))


def _stored_line_count(trail: Path) -> int:
    try:
        return damaged_files.read(trail.with_name(LENGTH), int) or 0
    except damaged_files.Damaged:  # the server reports and replaces the file
        return 0


def _gaps(paths: Iterable[Path]) -> Iterator[Line]:
    """Yield the ranges of Raft entries that these segments lack because the server installed a snapshot."""
    problem = "this server got a snapshot instead: search the audit log of another server"
    committed = 1  # a new log begins with an empty entry
    for path in paths:
        with contextlib.suppress(OSError, DamagedJournal):  # the server may be writing or moving it
            for kind, index, _ in logged(str(path), path.read_bytes(), int(path.name[8:])):
                if kind == RESET and index > committed:
                    yield {"Segment": f"entries {committed + 1} to {index}", "State": "gap", "Problem": problem}
                if kind in (RESET, COMMIT):
                    committed = max(committed, index)


def _damage(path: Path, if_valid: str) -> str:
    """Describe where a segment's checksums fail. If none does, return `if_valid`, formatted with the last index."""
    last = 0
    try:
        for kind, index, _ in logged(str(path), path.read_bytes(), int(path.name[8:])):
            last = index if kind == ENTRY else last
    except DamagedJournal as e:
        return e.message
    except OSError as e:
        return f"{path} cannot be read: {e.strerror}"
    return if_valid.format(last)


# -- lines that can be checked later -----------------------------------------------------------------------------------


def chained(lines: Iterable[Line], sign: Callable[[bytes], bytes], certificate_pem: str) -> Iterator[bytes]:
    """Yield the lines as JSON, each with a hash that chains it to the previous line. A signed final line
    follows them.
    """
    chain = ""
    count = 0
    for line in lines:
        chain = _next_chain(chain, line)
        count = count + 1
        yield json.dumps({**line, "Chain": chain}).encode() + b"\n"
    end: Line = {"End": count, "Certificate": certificate_pem}
    chain = _next_chain(chain, end)
    signature = base64.b64encode(sign(chain.encode())).decode()
    yield json.dumps({**end, "Chain": chain, "Signature": signature}).encode() + b"\n"


def _next_chain(chain: str, line: Line) -> str:
    return hashlib.sha256(json.dumps([chain, line]).encode()).hexdigest()


def check_lines(lines: Iterable[bytes]) -> tuple[int, str]:
    """Verify saved output. Return the number of entries and the signer's certificate.

    Raises ValueError, which names the first invalid line.
    """
    chain = ""
    number = 0
    end: Line = {}
    for number, text in enumerate(lines, 1):
        if end:
            raise ValueError(f"line {number}: it follows the signed end")
        try:
            line = json.loads(text)
            expected = line.pop("Chain")
            signature = line.pop("Signature", "")
        except ValueError, KeyError, AttributeError, TypeError:
            raise ValueError(f"line {number}: it is not an audit record") from None
        chain = _next_chain(chain, line)
        if expected != chain:
            raise ValueError(f"line {number}: it was changed, or a line before it is missing")
        if "End" in line:
            end = {**line, "Signature": signature}
    if not end:
        raise ValueError(f"line {number + 1}: the signed end is missing")
    if end["End"] != number - 1 or not is_signed_by(end["Certificate"], end["Signature"], chain):
        raise ValueError(f"line {number}: it is not signed by the server whose certificate it has")
    return number - 1, str(end["Certificate"])


def is_signed_by(certificate_pem: str, signature: str, chain: str) -> bool:
    from cryptography import x509
    from cryptography.exceptions import InvalidSignature
    from cryptography.hazmat.primitives import hashes
    from cryptography.hazmat.primitives.asymmetric import ec

    try:
        key = x509.load_pem_x509_certificate(certificate_pem.encode()).public_key()
        if not isinstance(key, ec.EllipticCurvePublicKey):
            return False
        key.verify(base64.b64decode(signature), chain.encode(), ec.ECDSA(hashes.SHA256()))
    except ValueError, InvalidSignature:
        return False
    return True


def signer(directory: Path) -> Callable[[bytes], bytes]:
    """Return a function that signs with the node key in this data directory."""
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec

    key = serialization.load_pem_private_key((directory / "tls" / "node.key").read_bytes(), None)
    assert isinstance(key, ec.EllipticCurvePrivateKey)
    return lambda data: key.sign(data, ec.ECDSA(hashes.SHA256()))


def main() -> int:
    os.nice(10)
    asked = json.loads(sys.stdin.buffer.read())
    query = Query(**{f.name: asked[f.name] for f in fields(Query) if f.name in asked})
    directory = Path(query.directory)
    certificate = (directory / "tls" / "node.pem").read_text()

    def is_ours(signature: bytes, data: bytes) -> bool:
        return is_signed_by(certificate, base64.b64encode(signature).decode(), data.decode())

    lines = verified(directory, is_ours) if query.verify else found(query)
    try:
        for line in chained(lines, signer(directory), certificate):
            sys.stdout.buffer.write(line)
        sys.stdout.buffer.flush()
    except BrokenPipeError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
    return 0


if __name__ == "__main__":
    log_queue.protect_streams()
    sys.exit(main())

"""`rostra audit`: searches, exports and verifies the audit log."""

import json
import os
from collections.abc import Iterator

from rostra.cli.api import path
from rostra.cli.command import FORMAT, Call, Command, Flag
from rostra.cli.commands.shared.timeline import TIME_RANGE, time_range
from rostra.cli.errors import Failed, UsageError, failing, failing_on_os_error
from rostra.cli.output import as_json, columns, note, say
from rostra.cli.stop_signals import unwinding_on_stop
from rostra.runtime.observability.escape import escape
from rostra.runtime.parsing.inputs import InputError, read_lines
from rostra.runtime.parsing.pem import read_pem
from rostra.wire.values.shell import shell_words

#: How long a server may search its files before it sends the first line.
SILENT_S = 300.0


def _lines(call: Call, **asked: str | int | None) -> Iterator[bytes]:
    """Yield the lines of the audit log that match the query. The last line is the server's signature."""
    rest = b""
    with failing("Error reading the audit log"):
        for data in call.client.follow(path("operator", "audit"), asked, timeout_s=SILENT_S):
            *lines, rest = (rest + data).split(b"\n")
            yield from lines
    if rest:
        raise Failed("Error reading the audit log: the response ends in the middle of a line")


def _show(call: Call) -> None:
    asked = {name: call.flags.get(name) or None for name in ("actor", "kind", "name", "outcome")} | time_range(call)
    found = [json.loads(line) for line in _lines(call, limit=call["n"], **asked)]
    entries = [one for one in found if "End" not in one]
    if call["format"] == "json":
        for one in entries:
            say(as_json(one, ensure_ascii=True))
        return
    # In a pipe too: the name of a key must not forge an entry.
    rows = [list(map(escape, _row(one))) for one in entries]
    say(columns([["At", "Actor", "From", "Kind", "On", "Outcome"], *rows]) if rows else "No entries match.")


def _row(entry: dict[str, str]) -> list[str]:
    name = entry.get("Subject") or entry.get("TokenDescription")
    author = f"{entry['Actor']} ({name})" if name else entry["Actor"]
    targets = " ".join(dict.fromkeys([*entry["On"], *entry.get("Changed", ())]))
    return [entry["At"], author, entry["Source"], entry["Kind"], targets, entry.get("Outcome", "unknown")]


@unwinding_on_stop()
def _export(call: Call) -> None:
    if not call.args:
        raise Failed("Missing FILE argument: rostra audit export FILE")
    from rostra.cli.streams import is_stream, output_file

    target = call.args[0]
    count = -1
    os.umask(umask := os.umask(0))
    with failing_on_os_error(target), output_file(target, mode=0o666 & ~umask) as file:
        for count, line in enumerate(_lines(call, limit=0)):  # noqa: B007
            file.write(line + b"\n")  # a part of an export lacks the signature, so it does not verify
    if is_stream(target):
        note(f"{count} entries. Verify them on any host with: rostra audit verify FILE")
    else:
        say(f"{count} entries in {target}. Verify them on any host with: rostra audit verify {shell_words(target)}")


def _verify(call: Call) -> int:
    if call.args:
        return _verify_file(call, call.args[0])
    if call["signer"] is not None:
        raise UsageError("-signer needs the FILE of an export")
    found = [json.loads(line) for line in _lines(call, verify="1")]
    rows = [[one["Segment"], one["State"], one.get("Problem", "")] for one in found if "Segment" in one]
    if not call.print_if_json([one for one in found if "Segment" in one]):
        say(
            columns([["Part of the log", "State", "Problem"], *rows])
            if rows
            else "All entries are still in the current Raft log; there are no archived segments to verify."
        )
    return 1 if any(row[1] == "changed" for row in rows) else 0


def _verify_file(call: Call, name: str) -> int:
    from rostra.server.audit.read import check_lines

    try:
        count, certificate = check_lines(line.encode() for line in read_lines(name))
    except InputError as e:
        raise Failed(str(e)) from None
    except (ValueError, RecursionError) as e:
        raise Failed(f"{name}: {e}") from None
    from cryptography import x509

    signer = x509.load_pem_x509_certificate(certificate.encode())
    if call["signer"] is None:
        note("The signer's identity is not verified. To verify it, give that server's tls/node.pem with -signer.")
    else:
        try:
            expected = x509.load_pem_x509_certificate(read_pem(call["signer"]).encode())
        except ValueError:
            raise Failed(f"-signer: {call['signer']} is not a PEM certificate; give a server's tls/node.pem") from None
        if expected.public_key() != signer.public_key():
            raise Failed(
                f"{name}: it is signed with another key than that of {call['signer']}."
                f" It names {escape(signer.subject.rfc4514_string())} as its signer"
            )
    if not call.print_if_json({"Entries": count, "Signer": signer.subject.rfc4514_string()}):
        say(f"{count} entries, unchanged since server {signer.subject.rfc4514_string()} signed them")
    return 0


_FILTERS = (
    Flag("actor", "Only changes by an AccessorID, token description, login subject or node that contains this text."),
    Flag("kind", "Only changes whose kind contains this text, such as kv or acl.set."),
    Flag(
        "name",
        "Only changes whose target contains this text, such as key=config/."
        " For a key, this includes the deletions of its prefixes.",
    ),
    Flag("outcome", 'Only writes with this outcome: applied, refused, "without effect" or unknown.'),
    *TIME_RANGE,
    FORMAT.with_help("Output format. With json, each entry is one line."),
)
COMMANDS = {
    "tail": Command(
        "audit tail [options]",
        "Show the latest changes and who made them",
        _show,
        (Flag("n", "Number of entries to show; 0 shows all.", "whole", 20), *_FILTERS),
        http_flags="agent",
        example="rostra audit tail -n=50",
    ),
    "search": Command(
        "audit search [options]",
        "Search the whole retained audit log",
        _show,
        (Flag("n", "Show only this many of the latest matches. Default: 0, which shows all.", "whole", 0), *_FILTERS),
        http_flags="agent",
        example="rostra audit search -since=12h -name=key=config/db -outcome=applied",
    ),
    "export": Command(
        "audit export FILE",
        "Save the retained audit log to a file, signed by the server",
        _export,
        http_flags="agent",
        max_args=1,
        example="rostra audit export audit.jsonl",
    ),
    "verify": Command(
        "audit verify [FILE]",
        "Check that the audit log, or an export of it, has not been altered",
        _verify,
        (Flag("signer", "Certificate whose key must have signed FILE: the tls/node.pem of that server."), FORMAT),
        http_flags="agent",
        max_args=1,
        text="Without -signer, an export that someone altered and signed with their own key passes. Without"
        " FILE, only the archived segments of one server are checked.\nExit status 1: the log was altered,"
        " has another signer, or cannot be read.",
        example="rostra audit verify audit.jsonl",
    ),
}

"""Formats the output of `rostra recover` as lines of text.

For lost KV writes it shows the keys but never the values. Control characters are escaped.
"""

import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from rostra.server.raft.configuration import VOTER, Member
from rostra.server.recovery.plan import (
    Change,
    Choice,
    Contents,
    Found,
    RecoveryPlan,
    name_of,
    newest_command_ms,
    standing,
)
from rostra.wire.conventions.lock_timing import LOCK_DELAY_DEFAULT_MS, closed_ms
from rostra.wire.values.shell import shell_words

#: Limits on how much of the lost data is listed.
KEYS_SHOWN = 8
KEY_CHARS = 64


def describe(found: Found, others: Sequence[Found]) -> Iterator[str]:
    """Yield the lines of text that describe one data directory.

    `others` are the other data directories, whose member lists may supply the server's name.
    """
    yield f"{found.path}: server {_shown(name_of(found, others))}"
    yield f"    node {found.node_id or 'unknown'}, cluster {found.cluster_id or 'unknown'}"
    if found.is_empty:
        yield "    no Raft log: nothing to keep (an emptied directory, or a client's)"
    else:
        at_ms = newest_command_ms(found)
        newest = f"; newest command of {_date(at_ms / 1000)}" if at_ms else ""
        yield (
            f"    term {found.term}; log entries {_range(found.first_index, found.last_index)}, the last of term"
            f" {found.last_term}{newest}"
        )
        yield f"    known to be committed up to {found.committed}"
        snapshot = found.snapshot
        if snapshot is not None:
            yield f"    snapshot up to entry {snapshot.index} of term {snapshot.term}, {snapshot.size:,} bytes"
        else:
            yield "    no snapshot"
        since = "since the bootstrap" if found.founding else f"since entry {found.members_index}"
        listed = sorted(found.members, key=lambda m: m.name)
        yield f"    members {since}: {', '.join(map(_member, listed)) or 'unknown'}"
    if found.torn_bytes:
        yield f"    {found.torn_bytes} bytes of an incomplete, unacknowledged write; discarded at the next start"
    for text in found.notes:
        yield f"    note: {_shown(text, 400)}"
    for text in found.problems:
        yield f"    CANNOT BE KEPT: {_shown(text, 400)}"
    if found.in_use:
        yield f"    {found.in_use.upper()}: stop it; a running server's data may be read incompletely"
    yield ""


def as_object(found: Found, others: Sequence[Found]) -> dict[str, object]:
    """Describe one directory as JSON, for programs that compare several hosts."""
    at_ms = newest_command_ms(found)
    return {
        "Path": found.path,
        "Name": name_of(found, others),
        "NodeID": found.node_id,
        "ClusterID": found.cluster_id,
        "LastTerm": found.last_term,
        "LastIndex": found.last_index,
        "Committed": found.committed,
        "NewestCommand": _date(at_ms / 1000) if at_ms else "",
        "Members": [{"ID": m.id, "Name": m.name, "Votes": m.votes} for m in found.members],
        "CanBeKept": found.is_sound,
        "Problems": list(found.problems),
        "InUse": found.in_use,
    }


def describe_plan(plan: RecoveryPlan) -> Iterator[str]:
    """Describe the recovery options for the directories of one cluster."""
    names = _names(plan)
    voting = [m.name for m in plan.members if m.votes]
    missing = sorted(_shown(m.name) for m in plan.missing)
    yield f"Cluster {plan.cluster_id}: {len(voting) - len(missing)} of {len(voting)} voters can be started from here"
    if missing:
        yield f"    missing: {', '.join(missing)}"
    for older in plan.older_copies:
        yield f"    {older.path} is the older of two copies of {names[older.path]}: never start it"
    for text in plan.contradictions:
        yield f"    CONTRADICTION: {text}"
    for a, b, shared in plan.shared:
        unknown = f" (up to {shared.unknown_to} one has only a snapshot)" if shared.unknown_to > shared.up_to else ""
        yield f"    {a.path} and {b.path} are equal up to entry {shared.up_to}{unknown}"
    yield ""
    if plan.startable:
        yield from _startable(plan, names)
        return
    for choice in plan.choices:
        yield from _choice(choice, plan, names)
    if not plan.choices:
        yield "None of these can be kept. Rebuild the cluster from a snapshot: docs/operate/disaster-recovery.md"
        return
    if plan.unseen:
        yield (
            "The missing servers are a majority: any writes that they acknowledged on their own are lost, and these"
            " directories cannot show which. If one of their disks"
            f" ({', '.join(missing) or 'of an older list'}) can be read, include its data directory before you decide."
        )
        yield ""
    if plan.best is None:
        yield "No choice is safe. Each one may lose acknowledged writes, so you have to choose."
    for choice in [plan.best] if plan.best else plan.choices:
        yield f"To continue from {names[choice.keep.path]} ({choice.keep.path}), with every server stopped:"
        yield f"    {_command(choice, plan, names)}"


def describe_change(change: Change, plan: RecoveryPlan, backup: Path) -> Iterator[str]:
    """Yield the lines that describe the member list that recovery wrote, and the operator's next steps."""
    kept = _shown(name_of(change.keep, plan.found))
    yield f"Written into {change.keep.path}: entry {change.index} of term {change.term}, which makes the members"
    for member in change.members:
        yield f"    {_member(member)}  {member.id}  {member.host}:{member.port}"
    yield f"The previous files are in {backup}."
    yield from change.remarks
    yield ""
    yield "Now, in this order:"
    for number, text in enumerate(_steps(change, plan, kept), 1):
        yield f"    {number}. {text}"
    yield ""
    yield from describe_closed_locks()


def describe_closed_locks() -> Iterator[str]:
    """Yield the lines that say for how long locks stay closed after a recovery or a rebuild."""
    closed_s = closed_ms(LOCK_DELAY_DEFAULT_MS, 0) / 1000
    yield (
        f"No lock can be acquired for {closed_s:g} s after the server starts, so that earlier holders can stop."
        " All sessions end, so the holders in the kept state lose their locks too."
        " A node's raised session_failure_timeout prolongs that time."
    )
    yield (
        "If the lost writes may include a raise of that setting, the server does not know it:"
        " wait for that timeout before you start the server."
    )


def _steps(change: Change, plan: RecoveryPlan, kept: str) -> Iterator[str]:
    if change.emptied:
        yield (
            f"{', '.join(map(_shown, change.emptied))}: must never be started again on the data that they have."
            " Empty their data directories."
        )
    yield f"Start {kept} on {change.keep.path} (or on a copy of it in its place, if that is not where it runs)."
    if change.followers:
        others = ", ".join(_shown(name_of(f, plan.found)) for f in change.followers)
        yield (
            f"Start {others} as well, each on the data that it has. {kept} leads as soon as a majority of the members"
            " is running."
        )
    if change.emptied:
        name = _shown(change.emptied[0])
        yield (
            "Add the emptied servers one by one, once `rostra members` shows them as failed: run"
            f" `rostra force-leave -prune {shell_words(name)}`, and join the host with a new server join token. With"
            f" `encrypt`, start it instead, and run: rostra operator raft add-peer {shell_words(name)}"
        )
    yield "Check: rostra operator raft list-peers"


def _startable(plan: RecoveryPlan, names: dict[str, str]) -> Iterator[str]:
    yield f"No recovery is needed: a majority is here. Start {', '.join(names[f.path] for f in plan.startable)}."
    ids = {m.id for m in plan.members}
    outside = [f for f in plan.found if f.node_id not in ids]
    if outside:
        told = ", ".join(f"{names[f.path]} ({f.path})" for f in outside)
        yield f"Not members any more: {told}. Empty these directories before those servers are started."


def _choice(choice: Choice, plan: RecoveryPlan, names: dict[str, str]) -> Iterator[str]:
    path = choice.keep.path
    mark = "  <- safe to keep" if choice is plan.best else ""
    yield f"Keep {path} ({names[path]}):{mark}"
    if not choice.losses:
        yield "    loses nothing that the other directories have"
    for loss in choice.losses:
        count = f"{loss.count} {'entry' if loss.count == 1 else 'entries'} ({_range(loss.first, loss.last)})"
        yield f"    loses {count} of {names[loss.of.path]}, {loss.of.path}:"
        yield f"        {standing(loss)}"
        for line in _contents(loss.contents):
            yield f"        {line}"
    if choice.followers:
        yield f"    can remain members with their data: {', '.join(names[f.path] for f in choice.followers)}"
    yield ""


def _contents(contents: Contents) -> Iterator[str]:
    if contents.keys:
        shown = [_shown(key, KEY_CHARS) for key in list(contents.keys)[:KEYS_SHOWN]]
        more = len(contents.keys) - len(shown)
        yield f"keys: {', '.join(shown)}{f' and {more} more' if more else ''}"
    if contents.kinds:
        yield "commands: " + ", ".join(f"{count} {_shown(kind)}" for kind, count in contents.kinds.most_common())
    if contents.unreadable:
        yield f"{contents.unreadable} that this version cannot read"
    if not contents.commands and not contents.unreadable:
        yield "no commands among those that the log still has"


def _command(choice: Choice, plan: RecoveryPlan, names: dict[str, str]) -> str:
    """Return the `rostra recover apply` command line for a recovery option.

    `-members` lists every voter that can keep its data, and `-lose` every server whose entries are discarded.
    """
    voting = {m.id for m in plan.members if m.votes}
    followers = [f for f in choice.followers if f.node_id in voting]
    members = ",".join(name_of(f, plan.found) for f in (choice.keep, *followers))
    words = ["rostra", "recover", "apply", f"-keep={choice.keep.path}", f"-members={members}"]
    words += dict.fromkeys(f"-lose={names[loss.of.path]}" for loss in choice.losses)
    words += [f.path for f in plan.found if f is not choice.keep]
    return shell_words(*words)


def _names(plan: RecoveryPlan) -> dict[str, str]:
    return {f.path: _shown(name_of(f, plan.found)) for f in plan.found}


def _member(member: Member) -> str:
    return _shown(member.name) if member.suffrage == VOTER else f"{_shown(member.name)} ({member.suffrage})"


def _shown(text: str, most: int = 120) -> str:
    safe = "".join(c if c.isprintable() else f"\\x{ord(c):02x}" for c in text)
    return safe if len(safe) <= most else safe[: most - 1] + "…"


def _range(first: int, last: int) -> str:
    return str(first) if first == last else f"{first} to {last}"


def _date(seconds: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(seconds))

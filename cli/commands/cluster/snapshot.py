"""`rostra snapshot save|restore|verify|inspect|decode|agent`: backs up and restores the cluster's state.

`server/backup/verify.py` checks that a file can be restored, and describes it. `snapshot_agent.py` saves on a schedule.

For `decode` and `inspect`, each row of Rostra's state becomes a record with Consul's type name. The record's fields are
the row's fields in CamelCase; for KV entries, these match Consul's field names. A record's size counts the bytes of its
strings and values, without the overhead of the file's encoding.
"""

import base64
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, nullcontext, suppress
from itertools import groupby
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any

from rostra.cli.api import Json, path
from rostra.cli.command import ALWAYS_JSON, FORMAT, Call, Command, CommandTable, Flag, deferred
from rostra.cli.commands.cluster.recovery_key import KEY_FLAG, read_key
from rostra.cli.errors import Failed, UsageError, failing, failing_on_os_error
from rostra.cli.output import as_json, columns, note, progress, say, warn, wide_columns
from rostra.cli.stop_signals import unwinding_on_stop
from rostra.cli.streams import STANDARD, is_stream, memory_file, open_seekable, output_file, teller
from rostra.runtime.consul_version import is_called_consul
from rostra.wire.conventions.site_changes import describe, describe_revoked
from rostra.wire.errors import RostraError

if TYPE_CHECKING:
    from rostra.server.backup.verify import Saved

#: Timeout of a restore. The whole state passes through every server's Raft log.
RESTORE_S = 3600.0


def _save(call: Call) -> None:
    from rostra.server.backup.verify import look

    where = _file(call)
    if is_stream(where) and call["append-filename"]:
        raise UsageError("-append-filename needs the name of a file, not a stream")
    where = _with_appended(call, where)
    with (
        unwinding_on_stop(),
        failing("Error saving snapshot"),
        _reporting_errors(where),
        output_file(where, is_binary=True) as output,
        nullcontext(output) if output.readable() else memory_file() as file,  # a stream gets only a verified snapshot
    ):
        file.writelines(_counted(call.client.follow(path("snapshot"))))
        saved = look(file)
        if file is not output:
            file.seek(0)
            output.writelines(iter(lambda: file.read(1 << 20), b""))
    teller(where)(f"Saved and verified snapshot to index {saved.origin.at_index}")
    note(f"{where}: {saved.bytes} bytes, {saved.rows}")
    if saved.recovery is not None:
        note(f"Recovery key {saved.recovery.key_id} can rebuild the cluster from this snapshot.")
    elif not saved.tables.roots.rows:
        warn("this snapshot does not include the CAs, so the cluster cannot be rebuilt from it.")
        note("Create a recovery key, then save again: rostra recovery-key create FILE")


def _with_appended(call: Call, name: str) -> str:
    """Insert the values that -append-filename selects (version, dc, node, status, in that order) before the
    extension.
    """
    wanted = set(filter(None, call["append-filename"].split(",")))
    file = Path(name)
    if not wanted or not file.name:
        return name
    if unknown := wanted - {"version", "dc", "node", "status"}:
        raise UsageError(f'-append-filename takes version, dc, node and status, not "{min(unknown)}"')
    with failing("Error querying the agent"):
        about = call.client.get(path("agent", "self"))
    config = about["Config"]
    is_leader = about["Stats"].get("consul", {}).get("leader") == "true"
    parts = {"version": config["Version"], "dc": call["datacenter"] or config["Datacenter"], "node": config["NodeName"]}
    parts["status"] = "leader" if is_leader else "follower"
    appended = "".join(f"-{text}" for part, text in parts.items() if part in wanted).replace("/", "_")
    return str(file.with_name(f"{file.stem}{appended}{file.suffix}"))


def _restore(call: Call) -> None:
    if call["prune"] and "prefix" not in call.given:
        raise UsageError("-prune needs -prefix")
    # A flag with an empty value, as from an unset shell variable, must not restore everything.
    if parts := [name for name in call.given if name in ("prefix", "entry", "policy")]:
        _restore_part(call, parts)
        return
    with _opened(call) as file:
        if call["preview"]:
            _preview(call, file)
            return
        keeps_acls = "acl" in call["keep"].split(",")
        if not keeps_acls:
            _warn_of_token_losses(call, file)
        query = {"keep": call["keep"]}
        if call["force"]:
            query["force"] = "true"
        elif not keeps_acls and not is_called_consul():
            query["check-revocations"] = "true"
        with failing("Error restoring snapshot"):
            reply = call.client.upload(path("snapshot"), file, query, within_s=RESTORE_S)
    for line in describe(call.client.decoded(reply)["Sites"], is_done=True) if reply.body else reply.warnings:
        note(line)
    say("Restored snapshot")


def _warn_of_token_losses(call: Call, file: IO[bytes]) -> None:
    """Print the services that lose their token. A failure must not prevent the restore."""
    with suppress(Failed):  # Consul lacks the route, and the restore reports any other error
        for line in _token_losses(_upload_for_preview(call, file)):
            note(line)
    file.seek(0)


def _token_losses(compared: Any) -> Iterator[str]:
    """Yield the lines that list the `TokenLosses` of a preview, with the remedy."""
    losses = compared.get("TokenLosses", ())
    headings = {
        True: "Warning: the restore leaves these running services and agents without a working token:",
        False: "Warning: these running services and agents may use a token that the restore removes or restricts:",
    }
    for is_certain, group in groupby(losses, lambda loss: loss["Certain"]):
        yield headings[is_certain]
        for loss in group:
            yield f"  {loss['ServiceID'] or 'the agent'} on {loss['Node']} (token {loss['AccessorID']})"
    if losses and (more := compared["TokenLossCount"] - len(losses)):
        yield f"  and {more} more"
    if losses:
        yield "To keep the current tokens and policies, restore with -keep=acl."


def _restore_part(call: Call, flags: list[str]) -> None:
    from rostra.cli.commands.cluster.snapshot_part import RESTORERS

    if len(flags) > 1 or call["keep"] or call["force"]:
        raise UsageError("give only one -prefix, -entry or -policy, without -keep and -force")
    if not call[flags[0]]:
        raise UsageError(f"-{flags[0]} is empty")
    saved = _verified(call)
    about = dict(saved.describe())
    note(f"Snapshot of {saved.origin.datacenter}, saved {about['Saved']}")
    RESTORERS[flags[0]](call, saved.tables)


def _preview(call: Call, file: IO[bytes]) -> None:
    import tempfile

    from rostra.server.backup.verify import changes, look
    from rostra.server.state.engine.resource import parts
    from rostra.server.state.history.restoring import losses

    where = Path(tempfile.gettempdir())
    with (
        failing("Error reading the current state"),
        _reporting_errors(where),
        tempfile.TemporaryFile(dir=where) as present,
    ):
        present.writelines(_counted(call.client.follow(path("snapshot"))))
        now = look(present)
    with failing("Error verifying snapshot"), _reporting_errors(call.args[0]):
        saved = look(file, parts(call["keep"]))
    compared = _compare_at_servers(call, file)
    found = changes(
        now.tables,
        saved.tables,
        keeps_replicated=bool(compared.get("KeepsDataOf")),
        level=now.origin.level,
        is_foreign=saved.origin.cluster_id != now.origin.cluster_id,
    )
    lines = {change.kind: list(change.describe()) for change in found}
    for line in (line for each in lines.values() for line in each):
        say(line)
    if same := [kind for kind, each in lines.items() if not each]:
        say(f"Unchanged: {', '.join(same)}")
    revoked = compared.get("Revoked", ())
    for line in (*describe(compared.get("Sites", ())), *describe_revoked(revoked), *_token_losses(compared)):
        say(line)
    for line in losses(now.tables, saved.tables, keeps_replicated=bool(compared.get("KeepsDataOf"))):
        note(line)
    if primary := compared.get("KeepsDataOf"):
        note(f"This datacenter keeps its current copy of the ACLs, entries and intentions of {primary}.")
    if compared.get("NeedsForce"):
        note("The restore needs -force.")
    elif revoked and not is_called_consul():
        note("The restore needs -force, or -keep=acl.")
    note("This is a preview: nothing was restored")


def _compare_at_servers(call: Call, file: IO[bytes]) -> Any:
    """Return what a restore would change at each site, or {} if the servers cannot tell."""
    try:
        return _upload_for_preview(call, file)
    except Failed as e:
        warn(f"cannot list the changes by datacenter: {e.message}")
        return {}


def _upload_for_preview(call: Call, file: IO[bytes]) -> Any:
    file.seek(0)
    reply = call.client.upload(path("snapshot", "preview"), file, {"keep": call["keep"]}, within_s=RESTORE_S)
    return call.client.decoded(reply)


def _verified(call: Call) -> Saved:
    from rostra.server.backup.verify import look

    with _opened(call) as file, failing("Error verifying snapshot"), _reporting_errors(call.args[0]):
        return look(file)


def opened_with_key(call: Call) -> Saved:
    """Open the snapshot file in the first argument, and decrypt its secrets with -recovery-key. Raises Failed."""
    from rostra.server.backup.verify import open_with_key

    with _opened(call) as file, _reporting_errors(call.args[0]):
        return open_with_key(file, read_key(call["recovery-key"]))


def _verify(call: Call) -> None:
    from rostra.runtime.clocks.timestamps import show_time
    from rostra.server.backup.rebuild import Rebuild
    from rostra.server.state.membership.cluster_ca import trust_of

    if not call["recovery-key"]:
        raise UsageError("-recovery-key=FILE is required; `rostra snapshot inspect` checks a snapshot without a key")
    with failing("Error verifying snapshot"):
        saved = opened_with_key(call)
        with _reporting_errors(call.args[0]):
            rebuild = Rebuild(saved)  # in memory, as a trial
    assert saved.recovery is not None
    origin = saved.origin
    tables = rebuild.tables
    found: dict[str, object] = {
        "ID": origin.id,
        "SaveTime": show_time(origin.saved_at_ms / 1000),
        "ClusterID": origin.cluster_id,
        "Datacenter": origin.datacenter,
        "RecoveryKeyID": saved.recovery.key_id,
        "Servers": [{"Name": server.name, "Address": server.address} for server in rebuild.lost],
        "Clients": sum(row.status != "left" for row in tables.members.rows.values()),
        "Keys": len(tables.kv.rows),
        "Tokens": len(tables.tokens.rows),
        "ClusterCAs": list(trust_of(tables).anchors),
        "MeshCA": bool(tables.roots.rows),
    }
    if call.print_if_json(found):
        return
    rows = [
        ("Cluster", f"{origin.cluster_id} ({origin.datacenter})"),
        ("Saved", str(found["SaveTime"])),
        ("Recovery key", saved.recovery.key_id),
        ("Servers", ", ".join(f"{server.name} ({server.address})" for server in rebuild.lost)),
        *((name, str(found[name])) for name in ("Clients", "Keys", "Tokens")),
        ("CAs", "cluster CA, mesh CA" if found["MeshCA"] else "cluster CA only; a rebuild creates a new mesh CA"),
    ]
    say(wide_columns(rows), "", "Verified: this snapshot and this recovery key can rebuild the cluster.")


def _decode(call: Call) -> None:
    for record in _records(_verified(call)):
        say(as_json(record, ensure_ascii=True))


def _inspect(call: Call) -> None:
    if not call["kvdetails"] and {"kvdepth", "kvfilter"} & set(call.given):
        raise UsageError("-kvdepth and -kvfilter need -kvdetails")
    saved = _verified(call)
    keys = _key_stats(saved, call["kvdepth"], call["kvfilter"]) if call["kvdetails"] else None
    if call["format"] == "json":
        stats = _type_stats(saved)
        sizes = {"TotalSize": sum(one["Sum"] for one in stats), "TotalSizeKV": sum(one["Sum"] for one in keys or ())}
        call.print_if_json({"Meta": _header(saved), "Stats": stats, "StatsKV": keys, **sizes})
        return
    say(*(f"{name:<12} {value}" for name, value in saved.describe()))  # values start in the same column as in Consul
    if keys is not None:
        rows = [[one["Name"], str(one["Count"]), f"{one['Sum']}B"] for one in keys]
        total = ["Total", str(sum(one["Count"] for one in keys)), f"{sum(one['Sum'] for one in keys)}B"]
        say("", columns([["Key Name", "Count", "Size"], *rows, total]))
    note("Verified: it was restored into an empty store as a trial")


def _file(call: Call) -> str:
    if not call.args or not call.args[0]:
        raise Failed("Missing FILE argument")
    return call.args[0]


def _opened(call: Call) -> IO[bytes]:
    name = _file(call)
    for flag in ("recovery-key", "token-file"):
        if name == STANDARD == call.flags.get(flag):
            raise UsageError(f"standard input cannot carry both the snapshot and -{flag}: give one of them as a file")
    with failing_on_os_error(f"Error opening snapshot file: {name}"):
        return open_seekable(name)


@contextmanager
def _reporting_errors(where: str | Path) -> Iterator[None]:
    """Convert file and snapshot errors to `Failed`, prefixed with the path."""
    try:
        yield
    except RostraError as e:
        raise Failed(f"{where}: {e.message}") from None
    except BrokenPipeError:
        raise
    except OSError as e:
        raise Failed(f"{where}: {e.strerror}") from None


def _counted(pieces: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the chunks, and show the size so far on a terminal."""
    size = 0
    for piece in pieces:
        size += len(piece)
        progress(f"{size >> 20} MiB")
        yield piece


# -- the contents of a snapshot ----------------------------------------------------------------------------------------

#: By table. The other tables have their own name in CamelCase.
_TYPES = {
    "kv": "KVS",
    "nodes": "Node",
    "services": "Service",
    "checks": "Check",
    "sessions": "Session",
    "intentions": "Intention",
    "roots": "ConnectCA",
    "ca": "ConnectCAConfig",
    "queries": "PreparedQuery",
    "coordinates": "Coordinate",
    "acl": "ACLBootstrap",
    "policies": "ACLPolicy",
    "roles": "ACLRole",
    "tokens": "ACLToken",
    "auth_methods": "ACLAuthMethod",
    "binding_rules": "ACLBindingRule",
    "config-entries": "ConfigEntry",
}


def _header(saved: Saved) -> Json:
    """Return the fields of Consul's snapshot metadata."""
    about = dict(saved.describe())
    return {"ID": about["ID"], **{name: int(about[name]) for name in ("Size", "Index", "Term", "Version")}}


def _records(saved: Saved) -> Iterator[Json]:
    """Yield the header, and then a record for each row."""
    yield {"Type": "SnapshotHeader", "Data": _header(saved)}
    for name, row in _rows(saved):
        yield {"Type": name, "Data": _as_json(row)}


def _type_stats(saved: Saved) -> list[Json]:
    """Return the count and size of each type of record."""
    return _stats((name, _size(row)) for name, row in _rows(saved))


def _key_stats(saved: Saved, depth: int, prefix: str) -> list[Json]:
    """Return the count and size of the keys with this prefix, grouped by their first `depth` path segments."""
    rows = saved.tables.kv.rows.items()
    return _stats(("/".join(key.split("/")[:depth]), _size(row)) for key, row in rows if key.startswith(prefix))


def _stats(sizes: Iterable[tuple[str, int]]) -> list[Json]:
    counts = Counter[str]()
    sums = Counter[str]()
    for name, size in sizes:
        counts[name] += 1
        sums[name] += size
    largest_first = sorted(counts, key=lambda name: (-sums[name], name))
    return [{"Name": name, "Sum": sums[name], "Count": counts[name]} for name in largest_first]


def _rows(saved: Saved) -> Iterator[tuple[str, object]]:
    for table in saved.tables.all:
        if table.make is not None:  # the others hold indexes, counters and sealed keys
            name = _TYPES.get(table.name) or _camel_case(table.name)
            yield from ((name, row) for row in table.of_users().values())


def _camel_case(name: str) -> str:
    return "".join("ID" if word == "id" else word.capitalize() for word in name.replace("-", "_").split("_"))


def _as_json(value: object) -> object:
    if isinstance(value, tuple) and hasattr(value, "_fields"):
        return {_camel_case(name): _as_json(one) for name, one in zip(value._fields, value)}
    if isinstance(value, Mapping):
        return {str(name): _as_json(one) for name, one in value.items()}
    if isinstance(value, list | tuple):
        return [_as_json(one) for one in value]
    return base64.b64encode(value).decode() if isinstance(value, bytes) else value


def _size(value: object) -> int:
    if isinstance(value, str):
        return len(value.encode(errors="replace"))
    if isinstance(value, Mapping):
        return sum(map(_size, value.items()))
    if isinstance(value, list | tuple):
        return sum(map(_size, value))
    return len(value) if isinstance(value, bytes) else 0


def _agent_commands() -> Mapping[str, Command]:
    from rostra.cli.commands.cluster import snapshot_agent

    return snapshot_agent.COMMANDS


COMMANDS: CommandTable = {
    "save": Command(
        "snapshot save [options] FILE",
        "Save a snapshot of the cluster's state",
        _save,
        (
            Flag(
                "append-filename",
                "Add to FILE's name the agent's version, dc, node or status; separate them with commas."
                " The version is that of the Consul API.",
                default="",
            ),
        ),
        http_flags="server",
        max_args=1,
        text="""
FILE appears only after the snapshot is complete, on disk and verified by a trial restore. It contains every stored
value, so it gets mode 0600. The CAs' private keys are encrypted or left out. Token secrets are hashed or encrypted.

FILE may be a pipe, or - for standard output. It then gets only the verified snapshot, or nothing if the save fails.""",
        example="rostra snapshot save backup.snap",
    ),
    "restore": Command(
        "snapshot restore [options] FILE",
        "Restore a snapshot into the running cluster",
        _restore,
        (
            Flag("keep", "Parts of the current state to keep, separated by commas: acl, ca, operator.", default=""),
            Flag("prefix", "Restore only the keys with this prefix; / means all keys.", default=""),
            Flag("prune", "With -prefix, also delete the keys that the snapshot lacks.", "switch"),
            Flag("entry", "Restore only this configuration entry, as KIND/NAME.", default=""),
            Flag("policy", "Restore only the ACL policy with this name or ID.", default=""),
            Flag("preview", "Show what would change, and change nothing.", "switch"),
            Flag("force", "Restore even if that undoes revocations, or other changes at a linked site.", "switch"),
        ),
        http_flags="server",
        max_args=1,
        text="""
Replaces the cluster's data atomically on all servers. FILE may be a pipe, or - for standard input. A damaged file is
refused, and nothing changes. If all servers are lost, use `rostra recover rebuild` instead. A restore at a primary also
rolls back its secondaries. A secondary keeps what its primary owns. A full restore refuses -stale.

A restore needs -keep=acl or -force if it would bring back a deleted token, role or policy, or an earlier version of
one. Under the name `consul`, it needs neither. At a primary with secondaries and at a secondary, any change of ACLs,
entries or intentions needs -force.

The services and checks that agents have registered stay as they are. Without -keep=acl, tokens that are newer than the
snapshot stop working, and the command first lists the running services that use one. -preview only lists them.

With one of -prefix, -entry and -policy, everything else stays as it is, and the token needs permission only for that
part. -keep and -force are then refused, and so is a restore that would change a locked key.
Keys are written in transactions of up to 64. If a run is interrupted, run it again to resume.""",
        example="rostra snapshot restore -preview backup.snap",
    ),
    "verify": Command(
        "snapshot verify -recovery-key=FILE [options] SNAPSHOT",
        "Check that a snapshot and a recovery key can rebuild the cluster",
        _verify,
        (KEY_FLAG, FORMAT),
        max_args=1,
        text="""
Decrypts the snapshot's recovery data, checks that nothing was modified, and rebuilds the cluster's state in memory.
It needs no agent and writes nothing.""",
        example="rostra snapshot verify -recovery-key=recovery.key backup.snap",
    ),
    "inspect": Command(
        "snapshot inspect [options] FILE",
        "Show information about a snapshot file",
        _inspect,
        (
            FORMAT,
            Flag("kvdetails", "Also show the number and size of keys, by prefix.", "switch"),
            Flag("kvdepth", "With -kvdetails, the path segments in each prefix. Default: 2.", "whole", 2),
            Flag("kvfilter", "With -kvdetails, count only the keys with this prefix.", default=""),
        ),
        max_args=1,
        text="The snapshot is restored into an empty store as a trial. It needs no agent.",
        example="rostra snapshot inspect backup.snap",
    ),
    "decode": Command(
        "snapshot decode FILE",
        "Print the contents of a snapshot file, one JSON object a line",
        _decode,
        (ALWAYS_JSON,),
        max_args=1,
        text="""
Each line is {"Type": …, "Data": …}; the first is the SnapshotHeader. It needs no agent. The output includes every
value and stored credential: protect it like the file.""",
        example="rostra snapshot decode backup.snap",
    ),
    **deferred(_agent_commands, "agent"),
}

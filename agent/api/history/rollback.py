"""Rolls an entry, an intention or a policy back with the command that an ordinary write uses.

The rollback is therefore validated, authorized and sent to the primary datacenter like any other write. The command is
conditional on the object's ModifyIndex, which is read before the history, so it cannot overwrite an unseen change.
"""

from msgspec.structs import replace

from rostra.acl.intention_marks import split_source
from rostra.agent.api.entries.validation import errors_of_write
from rostra.agent.api.history.objects import ObjectHistory, intentions_entry, read_history
from rostra.agent.context import Agent
from rostra.agent.http.revocations import SOME_ACCESS
from rostra.agent.http.routing import Request
from rostra.mesh.entries import INTENTIONS, lines
from rostra.mesh.kinds.intentions import drain_ms
from rostra.server.state.access.acl import DeletePolicy, Policies, PolicyRow, SetPolicy
from rostra.server.state.engine.protocols import Command
from rostra.server.state.engine.rows import ConfigEntryRow, IntentionRow, read_row
from rostra.server.state.federation.primary import is_site_entry
from rostra.server.state.history.objects import fields_of
from rostra.server.state.history.points import Point, changed_since, version_at
from rostra.server.state.history.selection import Selection
from rostra.server.state.history.versions import INTENTION, POLICY, VersionRow, intentions_name
from rostra.server.state.mesh.config_entry import ChangeEntries, ConfigEntries
from rostra.server.state.mesh.intention import DeleteIntention, Intentions, SetIntention
from rostra.server.state.mesh.peer_intention import DeletePeerIntention, PeerIntentions, SetPeerIntention
from rostra.wire.errors import BadRequest, Conflict
from rostra.wire.values.durations import format_time
from rostra.wire.values.shell import shell_words


async def roll_back(
    request: Request, agent: Agent, selection: Selection, point: Point, cas: int | None
) -> tuple[int, int]:
    """Return the number of changed objects, and an index of the state before. Raises RostraError."""
    modify_index = await _modify_index(request, selection)
    history = await read_history(request, selection)
    rows = history.at(point)
    if history.shown(rows) == history.shown(history.current):
        return 0, history.last_change
    if cas is not None and history.last_change > cas:
        raise changed_since(history.name, history.last_change)
    command: Command[object]
    if selection.of_kind == POLICY:
        command = _policy_command(rows[0], modify_index)
    elif selection.source:
        if rows[0].value is not None:
            await check_jwt(request, selection, point)
        command = await _intention_command(request, rows[0], history.current[0], modify_index)
    else:
        command = await _entry_command(request, history, rows, modify_index)
    try:
        result = await agent.servers.write(command, caller=request.caller)
    except BadRequest as e:
        raise Conflict(f"{history.name!r} was not rolled back: {e.message}") from None
    if result is False:
        raise Conflict(f"{history.name!r} was changed meanwhile, so nothing was rolled back: try again")
    if not is_site_entry(history.name.partition("/")[0]):
        request.revoked = SOME_ACCESS
    return 1, history.last_change


async def _modify_index(request: Request, selection: Selection) -> int:
    """Return the index with which the object's command compares its `cas`, or 0 if the object does not exist."""
    read = request.reads.rows
    peer, source = split_source(selection.source)
    if selection.of_kind == POLICY:
        policy_id = (await read_history(request, selection)).current[0].name
        row = (await read(Policies(only=(policy_id,)))).rows.get(policy_id)
        return read_row(PolicyRow, row).modify_index if row else 0
    if source and not peer:
        rows = (await read(Intentions(pair=(source, selection.name)))).rows.values()
        return max((read_row(IntentionRow, row).modify_index for row in rows), default=0)
    kind, name = (INTENTIONS, selection.name) if selection.of_kind == INTENTION else selection.name.split("/", 1)
    query = PeerIntentions(name) if peer else ConfigEntries(kind, name, with_peers=kind == INTENTIONS)
    row = (await read(query)).rows.get((kind, name.lower()))
    return read_row(ConfigEntryRow, row).modify_index if row else 0


def _policy_command(version: VersionRow, cas: int) -> SetPolicy | DeletePolicy:
    if version.value is None:
        return DeletePolicy(version.name, cas)
    policy = {name.lower(): value for name, value in fields_of(version.value).items()}
    return SetPolicy(version.name, policy, exists=cas > 0, cas=cas, is_restored=not cas)


async def _entry_command(request: Request, history: ObjectHistory, rows: list[VersionRow], cas: int) -> ChangeEntries:
    if history.is_assembled:
        entry = intentions_entry(rows)
        current = intentions_entry(history.current)
    else:
        entry = None if rows[0].value is None else fields_of(rows[0].value)
        current = None
    if entry and (errors := await errors_of_write(request, entry, is_new=False)):
        raise Conflict(f"{history.name!r} was not rolled back: {lines(errors)}")
    command = ChangeEntries(writes=(entry,)) if entry else ChangeEntries(deletes=(history.name,))
    return replace(command, cas={history.name: cas}).replacing([current] if current else [])


async def _intention_command(request: Request, version: VersionRow, current: VersionRow, cas: int) -> Command[object]:
    fields = fields_of(version.value or current.value or b"")
    source = fields["Source"]
    if version.value is None and "Peer" in source:
        return DeletePeerIntention(source["Peer"], source["Name"], current.title, cas)
    if version.value is None:
        return DeleteIntention(source["Name"], current.title, cas)
    if "Peer" in source:
        return SetPeerIntention(version.title, source, cas)
    # An update by ID may have given the ID to other services, whose intention must stay.
    keeps_id = not cas and not (await request.reads.rows(Intentions(id=fields["ID"]))).rows
    return SetIntention(
        source["Name"],
        version.title,
        source.get("Action", ""),
        source.get("Description", ""),
        fields["Meta"],
        id=fields["ID"] if keeps_id else "",
        permissions=source.get("Permissions", ()),
        drain_ms=drain_ms(source.get("OpenConnections", "")),
        cas=cas,
    )


async def check_jwt(request: Request, selection: Selection, point: Point) -> None:
    """Refuse to restore one intention without the `JWT` that its entry required: it would allow more than it did."""
    for versions in (await read_history(request, replace(selection, source=""))).parts:
        if versions[0].name == intentions_name(selection.name):
            then = versions[0] if len(versions) == 1 else version_at(INTENTION, versions, point)
            if _has_jwt(then) and not _has_jwt(versions[-1]):
                flags = [f"-datacenter={site}"] if (site := request.query.get("dc")) else []
                flags += [f"-to={format_time(point.at_ms) if point.at_ms else point.at_index}"]
                flags += [f"-kind={INTENTIONS}", f"-name={selection.name}"]
                raise Conflict(
                    f"{INTENTIONS}/{selection.name} required a JWT then, and does not now, so nothing was rolled back."
                    f" To restore the whole entry: rostra config rollback {shell_words(*flags)}"
                )


def _has_jwt(shared: VersionRow) -> bool:
    return shared.value is not None and "JWT" in fields_of(shared.value)

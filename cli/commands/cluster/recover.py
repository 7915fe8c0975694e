"""`rostra recover`: restores quorum after the loss of a majority of the servers, from their data directories, offline.

The implementation is in `server/recovery/`: disk.py reads and writes the directories, plan.py compares them and plans
the recovery, and report.py formats the result.
"""

from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from rostra.cli.command import FORMAT, Call, Command, Flag
from rostra.cli.commands.cluster import recover_compare, recover_rebuild
from rostra.cli.errors import Failed, UsageError, failing_on_local_error
from rostra.cli.output import note, say
from rostra.runtime.parsing.inputs import read_text
from rostra.wire.errors import RostraError

if TYPE_CHECKING:
    from rostra.server.recovery.plan import Found


def _plan(call: Call) -> int:
    if not call.args:
        raise UsageError("give the data directories of all surviving servers")
    found = _read_directories(call.args)
    from rostra.server.recovery.plan import plan_recovery
    from rostra.server.recovery.report import as_object, describe, describe_plan

    if call.print_if_json({"Directories": [as_object(each, found) for each in found]}):
        return 0
    plans = plan_recovery(found)
    _say(line for each in found for line in describe(each, found))
    if len(plans) > 1:
        note(f"These are directories of {len(plans)} different clusters; each cluster gets its own plan.")
    _say(line for plan in plans for line in describe_plan(plan))
    return 0 if plans else 1


def _apply(call: Call) -> None:
    if not call["keep"]:
        raise UsageError("-keep=DIR is required: the data directory to continue from (see `rostra recover plan`)")
    if bool(call["members"]) == bool(call["peers"]):
        raise UsageError("say who the members are: -members=NAME,… or -peers=FILE")
    found = _read_directories([call["keep"], *call.args])
    keep = found[0]
    from rostra.server.recovery.disk import write
    from rostra.server.recovery.plan import choose, members_by_name, members_by_peers_json, plan_recovery
    from rostra.server.recovery.report import describe_change

    if keep.is_empty:
        raise Failed(f"{keep.path} cannot be kept: {(*keep.problems, 'there is no log in it')[0]}")
    if foreign := [f.path for f in found if f.cluster_id not in ("", keep.cluster_id)]:
        raise Failed(f"{', '.join(foreign)}: of another cluster than {keep.path} ({keep.cluster_id})")
    plan = plan_recovery(found)[0]
    with failing_on_local_error():
        if call["members"]:
            names = [name.strip() for name in call["members"].split(",") if name.strip()]
            members = members_by_name(plan, keep, names)
        else:
            members = members_by_peers_json(plan, keep, read_text(call["peers"]), call["peers"])
        change = choose(plan, keep, members, call["lose"])
        backup = write(change)
    _say(describe_change(change, plan, backup))


def _read_directories(paths: Sequence[str]) -> list[Found]:
    from rostra.server.recovery.disk import look

    try:
        found = [look(Path(path)) for path in paths]
    except RostraError as e:
        raise Failed(e.message) from None
    given = [each.path for each in found]
    if doubled := next((path for path in given if given.count(path) > 1), None):
        raise UsageError(f"{doubled} is given twice")
    return found


def _say(lines: Iterable[str]) -> None:
    for line in lines:
        say(line)


_DIRECTORIES = """
DIR is the data directory of a server, or a copy of it from another host. No server may be running.
"""

COMMANDS = {
    "rebuild": recover_rebuild.COMMAND,
    **recover_compare.COMMANDS,
    "plan": Command(
        "recover plan DIR...",
        "Compare the data directories of surviving servers, and show what each choice loses",
        _plan,
        (FORMAT,),
        text=_DIRECTORIES
        + """
Name all directories that survived. Nothing is changed. With -format=json it describes each directory without comparing.
See docs/operate/quorum-recovery.md.
""",
        max_args=None,
        example="rostra recover plan /restore/s1 /restore/s2",
    ),
    "apply": Command(
        "recover apply -keep=DIR -members=NAME[,NAME...] [options] [DIR...]",
        "Restore quorum by continuing the cluster from one data directory",
        _apply,
        (
            Flag("keep", "The data directory to continue from."),
            Flag("members", "Names of the servers that remain members, including the kept one."),
            Flag("peers", "Consul's peers.json, instead of -members."),
            Flag("lose", "Name of a server whose extra entries may be discarded. May be repeated.", "texts"),
        ),
        text=_DIRECTORIES
        + """
Name all other directories that survived; they are compared with the kept one. Entries that only another server has are
discarded only if -lose names it. Every other member must be among the DIRs, with a log that agrees with the kept one.
Afterwards, add the remaining servers again with empty data directories. See docs/operate/quorum-recovery.md.
""",
        max_args=None,
        example="rostra recover apply -keep=/var/lib/rostra -members=s1",
    ),
}

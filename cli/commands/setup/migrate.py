"""`rostra migrate`: `cluster` and `agent` copy from a running Consul, `check` and `rehearse` change nothing."""

import time
from collections.abc import Mapping
from typing import Any

from rostra.cli.api import ApiError, Client, client_for, path
from rostra.cli.command import FORMAT, Call, Command, Flag
from rostra.cli.errors import Failed, UsageError, failing
from rostra.cli.migration.cluster.copier import Pass, Record, compare
from rostra.cli.migration.cluster.migrate_live import LIVE_COMMANDS
from rostra.cli.migration.cluster.migrate_survey import survey
from rostra.cli.migration.cluster.resources import RESOURCES, Keys, Resource, check_sides, left_behind
from rostra.cli.migration.host.consul_agent import write
from rostra.cli.migration.host.consul_registrations import register
from rostra.cli.migration.host.migrate_front import HOST_COMMANDS
from rostra.cli.migration.host.migrate_host import HostPlan, live_obstacles, plan_host
from rostra.cli.migration.host.migrate_keep_redirect import KEEP_REDIRECT
from rostra.cli.migration.host.migrate_own_ports import OWN_PORTS
from rostra.cli.migration.host.migrate_retire import RETIRE
from rostra.cli.migration.migrate_consul_api import advice
from rostra.cli.migration.migrate_source import FROM_CONFIG, FROM_FLAGS, source_client
from rostra.cli.output import as_json, columns, joined, note, say
from rostra.wire.values.text import first_lines

DIFFERS = 2  # exit status
_SHOWN_MAX = 20
#: A client agent does not know the Raft index, so it is estimated from the tables that change most often.
_LISTS = ("catalog/nodes", "catalog/services", "coordinate/nodes", "health/state/warning", "session/list")
#: For a missing key, Consul reports the index of its last write to any key, and Rostra its minimum index.
_MISSING_KEY = "kv/rostra-migrate-index-probe"


def _cluster(call: Call) -> int:
    source = source_client(call)
    until = time.monotonic() + call["within"]
    check_sides(source, call.client)
    resources: list[Resource[Any, Any]] = [of(source, call.client) for of in RESOURCES]
    record = Record(call["record"], [source.address, call.client.get(path("connect", "ca", "roots"))["TrustDomain"]])
    found: dict[Resource[Any, Any], Pass] = {}
    # First, so that every copied object gets a higher index than it has in Consul.
    index_difference = _continue_index(source, call.client, is_preview=call["preview"])
    # Delete dependencies last. By then, the tokens of a renamed policy link to the new one.
    for resource in [*resources, *(one for one in reversed(resources) if one.is_linked)]:
        with failing(f"Error migrating {resource.name}"):
            try:
                before = found.get(resource)
                deletes = before is not None or not resource.is_linked
                now = _sync(resource, record.of[resource.name], call, until, deletes=deletes)
                found[resource] = now._replace(written=now.written + (before.written if before else 0))
            finally:
                if not call["preview"]:
                    record.save()
    locked = next(one.locked for one in resources if isinstance(one, Keys))
    left = list(left_behind(source, call.client, locked))
    report = {
        resource.name: {"Consul": one.there, "Written": one.written, "Differ": one.differ, "OnlyHere": one.only_here}
        for resource, one in found.items()
    }
    if not call.print_if_json({"Resources": report, "LeftBehind": left, "IndexDifference": index_difference}):
        _show(found, left)
        if index_difference:
            say("", f"Warning: {index_difference}")
        for line in advice(source, call.client):
            say("", line)
    return DIFFERS if any(one.differ for one in found.values()) else 0


def _continue_index(source: Client, target: Client, *, is_preview: bool) -> str:
    """Raise the target's index above the source's, so that blocking queries and fencing tokens survive a migration.

    Return the difference that remains, or "". Raises Failed.
    """
    highest = max(_index_of(source, route) for route in (*_LISTS, _MISSING_KEY))
    difference = f"Indexes and LockIndex do not continue above Consul's index {highest}"
    if is_preview:
        return "" if _index_of(target, _MISSING_KEY) > highest else f"{difference}: a copy raises them"
    try:
        target.put(path("rostra", "index"), {"Above": highest})
    except ApiError as e:
        return f"{difference}: that needs operator:write ({e.text})"
    return ""


def _index_of(client: Client, route: str) -> int:
    reply = client.request("GET", f"/v1/{route}")
    if reply.status not in (200, 403, 404):  # a token that cannot read everything has its own warning
        raise ApiError(reply.status, f"cannot read the index of /v1/{route} at {client.address}: {reply.text}")
    return int(reply.headers.get("X-Consul-Index", 1))


def _sync[Listed, Value](
    resource: Resource[Listed, Value], copied: dict[str, str], call: Call, until: float, *, deletes: bool
) -> Pass:
    """Copy the objects of a resource that differ, then compare again, so that the report shows the actual state."""
    if call["preview"] or not resource.is_copied:
        return compare(resource, copied, until)
    first = compare(resource, copied, until, writes=True, deletes=deletes, prunes=call["prune"])
    if not first.written:
        return first
    now = compare(resource, copied, until)
    differ = {name: first.differ.get(name, why) for name, why in now.differ.items()}
    return now._replace(written=first.written, differ=differ)


def _show[Listed, Value](found: Mapping[Resource[Listed, Value], Pass], left: list[str]) -> None:
    table = [["", "in Consul", "written", "differ", "only here"]]
    for of, one in found.items():
        table.append([of.name, *map(str, (one.there, one.written, len(one.differ), len(one.only_here)))])
    say(columns(table))
    for of, one in found.items():
        _show_some(f"These {of.name} differ", [f"{name}: {why}" for name, why in one.differ.items()])
        if of.can_prune:
            _show_some(f"These {of.name} are only here, and -prune deletes them", one.only_here)
    _show_some("Left behind", left)


def _show_some(title: str, lines: list[str]) -> None:
    if lines:
        say("", f"{title}:", *(f"    {line}" for line in first_lines(lines, _SHOWN_MAX)))


def _agent(call: Call) -> None:
    plan = plan_host(source_client(call), call["from-config"], call["out"], takes_over=call["take-over"])
    for line in plan.notes:
        note(line)
    for line in plan.differences:
        note(f"Difference: {line}")
    if call["take-over"] and plan.drops_checks and not call["force"]:
        raise Failed("nothing was changed, because checks would be lost: resolve that, or accept it with -force")
    if not call["out"]:
        say(as_json(plan.content, 2))
        return
    if plan.registrations and not call["preview"]:
        write(call["out"], plan.content, is_preview=True)  # register nothing if the file would be refused
        plan = _registered(call, plan)
    is_new = write(call["out"], plan.content, is_preview=call["preview"])
    services = len(plan.content["services"])
    registered = [one.what for one in plan.registrations]
    report = {"File": call["out"], "Changed": is_new, "Services": services}
    if call.print_if_json({**report, "Registered": registered, "Differences": plan.differences}):
        return
    if not is_new:
        done = "Unchanged"
    elif call["preview"]:
        done = "It would be written"
    else:
        done = "Written"
    say(f"{done}: {call['out']} ({services} services of {'a server' if plan.is_server else 'a client'})")
    _show_some(
        "It would register with Rostra's agent" if call["preview"] else "Registered with Rostra's agent", registered
    )


def _registered(call: Call, plan: HostPlan) -> HostPlan:
    """Repeat the HTTP registrations at Rostra's agent. If that fails, return a plan that has them in the file."""
    try:
        register(_local_agent(call, plan.socket), plan.registrations)
    except Failed as e:
        if any(one.body is None for one in plan.registrations) and not call["force"]:
            raise Failed(f"maintenance mode would be lost, which needs -force: {e}") from None
        difference = f"what was registered over HTTP goes into the file, and so returns at each reload: {e}"
        note(f"Difference: {difference}")
        return plan._replace(content=plan.all_in_file, registrations=[], differences=[*plan.differences, difference])
    return plan


def _local_agent(call: Call, socket: str) -> Client:
    """Return a client for this host's Rostra agent. Its socket is preferred, because Consul has the default port."""
    if socket and not call["http-addr"]:
        return client_for({**call.flags, "http-addr": f"unix://{socket}"})
    return call.client


def _rehearse(call: Call) -> int:
    if not call["out"]:
        raise UsageError(
            "-out is missing: name the file that `migrate agent` writes, such as /etc/rostra.d/from-consul.json"
        )
    source = source_client(call)
    plan = plan_host(source, call["from-config"], call["out"], takes_over=True, keeps_ports=call["live"])
    with failing("Error checking the objects of Consul's cluster"):
        cluster = survey(source)
    differences = [*plan.differences, *cluster.refused]
    try:
        write(call["out"], plan.content, is_preview=True)
    except Failed as e:
        differences.append(str(e))
    carried = [f"service {one['id']}" for one in plan.content["services"]]
    carried += [f"check {one['id']}" for one in plan.content["checks"]]
    carried += [one.what for one in plan.registrations]
    carried += [f"setting {key}" for key in plan.content if key not in ("services", "checks")]
    notes = [*plan.notes, *cluster.notes]
    for session in source.get(path("session", "node", plan.node)) if plan.node and not call["live"] else ():
        notes.append(f"session {session['Name'] or session['ID']} is not copied: only a live migration keeps its locks")
    report = {"Carried": carried, "Notes": notes, "Differences": differences}
    if obstacles := live_obstacles(source):
        report["LiveObstacles"] = obstacles
    is_ready = not differences and not (call["live"] and obstacles)
    if not call.print_if_json(report):
        goal = "a live migration" if call["live"] else "-take-over"
        say(f"Nothing was changed. This host is {'ready' if is_ready else 'not ready'} for {goal}.")
        _show_some("Carried over", carried)
        _show_some("Clients may notice", notes)
        _show_some("Differences", differences)
        _show_some("Obstacles to a live migration", obstacles)
    return 0 if is_ready else DIFFERS


def _check(call: Call) -> int:
    from rostra.agent.config.review import REFUSED, UNSUPPORTED, VERDICTS, Unreadable, review

    if not call.args:
        raise UsageError("name Consul's configuration files or directories, such as /etc/consul.d")
    try:
        findings = review(call.args, call["config-format"] or "")
    except Unreadable as e:
        raise Failed(joined(map(str, e.problems))) from None
    verdicts = [one.verdict for one in findings]
    shown = [{"Key": one.key, "Where": one.where, "Result": one.verdict, "Detail": one.detail} for one in findings]
    if not call.print_if_json(shown):
        rows = [[one.where or "-", one.key or "-", one.verdict, one.detail] for one in findings]
        counts = ", ".join(f"{verdicts.count(verdict)} {verdict}" for verdict in VERDICTS if verdict in verdicts)
        outcome = "Rostra does not start with these files" if REFUSED in verdicts else "Rostra accepts these files"
        say(columns([["Where", "Key", "Result", "Detail"], *rows]), "", f"{outcome}: {counts}")
        if REFUSED in verdicts:
            note("Run this again after fixing the refused keys: some checks only run when nothing else is refused")
    return DIFFERS if {REFUSED, UNSUPPORTED} & set(verdicts) else 0


COMMANDS = {
    "check": Command(
        "migrate check [options] FILE_OR_DIRECTORY...",
        "Show how Rostra treats each key of a Consul agent's configuration",
        _check,
        (Flag("config-format", "Format of all files, regardless of their extension.", values=("hcl", "json")), FORMAT),
        text="Give all files of one agent, and run this on its host: addresses and certificate files are"
        " checked too. Needs no running agent. Exit status: 0 nothing needs a change, 2 a key is refused"
        " or unsupported, 1 a file cannot be read or parsed.",
        max_args=None,
        example="rostra migrate check /etc/consul.d",
    ),
    "rehearse": Command(
        "migrate rehearse -from=ADDRESS -out=FILE [options]",
        "Show what this host's clients would notice if Rostra's agent took over from Consul's",
        _rehearse,
        (
            *FROM_FLAGS,
            FROM_CONFIG,
            Flag("out", "File that `migrate agent` would write. Required."),
            Flag("live", "Rehearse a live migration, which keeps Consul's addresses and sessions.", "switch"),
            FORMAT,
        ),
        text="Run this as root on the agent's host. It changes nothing, and needs Rostra's configuration but no running"
        " Rostra agent. With a management token, it also names the cluster's objects that cannot be copied."
        " Exit status: 0 the host is ready, 2 something differs, 1 error.",
        example="rostra migrate rehearse -from=127.0.0.1:8500 -out=/etc/rostra.d/from-consul.json",
    ),
    **LIVE_COMMANDS,
    **HOST_COMMANDS,
    "own-ports": OWN_PORTS,
    "keep-redirect": KEEP_REDIRECT,
    "retire": RETIRE,
    "cluster": Command(
        "migrate cluster -from=ADDRESS [options]",
        "Copy ACLs, keys, external nodes, configuration entries, intentions and queries from Consul",
        _cluster,
        (
            *FROM_FLAGS,
            Flag("preview", "Show the differences without changing anything.", "switch"),
            Flag(
                "prune",
                "Delete what Consul does not have, except ACL objects, JWT requirements and the services of agents.",
                "switch",
            ),
            Flag(
                "record",
                "File that records what was copied. With it, deletions in Consul are copied, and changes made in"
                " Rostra are kept, except to ACL objects and JWT requirements that Consul has deleted.",
            ),
            Flag("within", "Stop cleanly after this time, with exit status 1.", "duration", 3600.0),
            FORMAT,
        ),
        http_flags="agent",
        text="Both clusters keep running. Only differences are written, so you can repeat the command while"
        " Consul's clients are still writing. Run it a last time before you move them. Exit status: 0"
        " nothing differs, 2 something differs, 1 error. What is reported as only here or left behind, and changes"
        " that -record keeps, do not count as differences.",
        example="rostra migrate cluster -from=10.0.0.5:8500 -from-token-file=consul.token -preview",
    ),
    "agent": Command(
        "migrate agent -from=ADDRESS [options]",
        "Convert the services, checks, tokens and settings of this host's Consul agent",
        _agent,
        (
            *FROM_FLAGS,
            FROM_CONFIG,
            Flag("force", "Take over even if checks or maintenance mode would be lost.", "switch"),
            Flag("out", "File in the agent's -config-dir. It is written only if its content differs. Default: stdout."),
            Flag("preview", "With -out: report whether the file would change, without writing it.", "switch"),
            Flag(
                "take-over",
                "Use when Consul's agent is about to stop: Rostra's agent runs all checks, and services report to it.",
                "switch",
            ),
            FORMAT,
        ),
        http_flags="agent",
        text="Run this as root on the agent's host, because checks and tokens are read from Consul's files and data"
        " directory. Until -take-over, Rostra's agent asks Consul's agent for the results that only it"
        " has, such as those of TTL checks. Afterwards reload Rostra's agent: systemctl reload rostra."
        " Without -http-addr, -take-over prefers the Unix socket in Rostra's data directory.",
        example="rostra migrate agent -from=127.0.0.1:8500 -out=/etc/rostra.d/from-consul.json",
    ),
}

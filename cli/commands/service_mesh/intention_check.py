"""`rostra intention explain|lint|plan`: explains a decision, and checks or previews files of intentions."""

import time
from collections.abc import Iterator
from contextlib import suppress

from rostra.acl.intention import ANY, Origin
from rostra.acl.intention_marks import LOCAL_DENY, is_local_deny, split_source, without_namespace
from rostra.acl.permission import HttpRequest
from rostra.cli import findings
from rostra.cli.api import ApiError, Client, path
from rostra.cli.command import FORMAT, Call, Command, Flag
from rostra.cli.commands.shared import host_denies
from rostra.cli.commands.shared.intention_context import DECIDING_KINDS, default_allows, federated_origins
from rostra.cli.entry_changes import OWNERSHIP, applied, owner_for, setting_of
from rostra.cli.entry_denies import Entries, Setting
from rostra.cli.entry_files import (
    Files,
    decoded,
    in_cluster,
    no_entries,
    read_cluster,
    read_files,
    read_snapshot,
)
from rostra.cli.errors import Failed, UsageError, failing
from rostra.cli.findings import NOTE, Finding, report
from rostra.cli.jwt_check import Judgement, judge
from rostra.cli.outage import CHECK_CALL_ADVICE, without_servers
from rostra.cli.output import note, paint, say, warn
from rostra.mesh.entries import GLOBAL, INTENTIONS, key_of, title
from rostra.mesh.explain import explain_call
from rostra.mesh.fields import Json
from rostra.mesh.graph import contradictions_among
from rostra.mesh.kinds.intentions import providers_of
from rostra.mesh.lint import HARMLESS, ONLY_TCP, remarks, remarks_among
from rostra.mesh.plan import Policy, plan
from rostra.mesh.stricter_results import stricter_results
from rostra.runtime.parsing.inputs import read_secret

_STRICTER = "stricter"

# -- explain ----------------------------------------------------------------------------------------------------------


def _explain(call: Call) -> int:
    if len(call.args) != 2:
        raise Failed("Error: command requires exactly two arguments: src and dst", 2)
    source, destination = map(without_namespace, call.args)
    if blocked := host_denies.blocked(call, source, destination):
        if blocked.applies:
            winner = f"{blocked.rules} (host deny)"
            return _show(call, False, {"Winner": winner, "Because": [blocked.reason], "Change": blocked.remedy})
        note(f"Note: {blocked.reason}")
    with failing("Error explaining the call", 2), without_servers(CHECK_CALL_ADVICE):
        keys = [(INTENTIONS, destination), (INTENTIONS, ANY), ("service-defaults", destination), GLOBAL]
        entries = {key_of(one): decoded(one) for key in keys if (one := call.client.find(path("config", *key)))}
        matched = call.client.get(path("connect", "intentions", "match"), {"by": "destination", "name": destination})
        origins = _origin(call.client, source, destination)
        policy = Policy(entries, default_allows(call.client), _local_denies(matched.get(destination)), origins)
        judged = _judge_token(call, providers_of(entries.get((INTENTIONS, destination.lower()), {})))
        request = _request(call, judged)
        unverified = list(_unverified(call, source, judged))
    response = explain_call(policy, source, destination, request)
    for name, one in judged.items():
        if one.rejection:
            note(f"{name} rejects the JWT: {one.rejection}")
    warn(*unverified)
    if unverified and call["format"] == "json":
        response["Unverified"] = unverified
    status = _show(call, response.pop("Allowed"), response)
    if not isinstance(policy.ruling(source, destination), bool):
        warn(ONLY_TCP)
    return status


def _show(call: Call, allowed: bool, response: Json) -> int:
    if not call.print_if_json({"Allowed": allowed} | response):
        say(paint("Allowed", "green") if allowed else paint("Denied", "red"))
        for label, value in response.items():
            for i, line in enumerate(value if isinstance(value, list) else [value]):
                say(f"  {'' if i else label + ':':<11}{line}")
    return 0 if allowed else 1


def _origin(client: Client, source: str, destination: str) -> dict[str, Origin | None]:
    """Return what the agent knows about the site of a source `peer:NAME/service`, as `Policy` takes it."""
    site = split_source(source)[0]
    if not site:
        return {}
    told = client.get(path("connect", "intentions", "check"), {"source": source, "destination": destination})
    found = told.get("Site", {})
    return {site: Origin(site, found["IsPeer"], found["IsExported"]) if found.get("IsLinked") else None}


def _request(call: Call, judged: dict[str, Judgement]) -> HttpRequest:
    headers: dict[str, list[str]] = {}
    for header in call["header"]:
        name, colon, value = header[1:].partition(":")  # a name may begin with a colon
        if not colon:
            raise Failed(f'-header: "{header}" must have the form Name:value')
        headers.setdefault((header[0] + name).lower(), []).append(value.strip())
    tokens = {name: one.claims for name, one in judged.items() if not one.rejection}
    return HttpRequest(call["method"].upper(), call["path"], headers, tokens)


def _judge_token(call: Call, providers: set[str]) -> dict[str, Judgement]:
    """Return what each JWT provider makes of the token of `-jwt`."""
    if not call["jwt"]:
        return {}
    token = read_secret(call["jwt"])
    entries = {
        name.lower(): decoded(call.client.get(path("config", "jwt-provider", name))) for name in sorted(providers)
    }
    return {name: judge(token, entry, time.time()) for name, entry in entries.items()}


def _unverified(call: Call, source: str, judged: dict[str, Judgement]) -> Iterator[str]:
    """Yield each check of the token that a proxy makes, and this command cannot."""
    for name, one in judged.items():
        if one.unverified:
            yield f"{name}: {one.unverified}"
    if call["jwt"]:
        with suppress(ApiError):  # the token may not be allowed to read gateways
            if call.client.find(path("config", "api-gateway", source)):
                yield f"the JWT rules of the gateway {source} were not verified: see `rostra mesh edges -denied`"


def _local_denies(intentions: list[Json] | None) -> dict[tuple[str, str], str]:
    """Return the effects of local denies among the API's intentions, as `Policy` takes them."""
    return {
        (one["SourceName"], one["DestinationName"]): one["Meta"][LOCAL_DENY]
        for one in intentions or ()
        if is_local_deny(one.get("Action", ""), one.get("Meta"))
    }


# -- lint and plan ----------------------------------------------------------------------------------------------------


def _lint(call: Call) -> int:
    if not call.args:
        return _lint_cluster(call)
    files = read_files(call.args)
    found = [Finding("invalid", what, where, "error") for where, what in files.faults]
    found += [Finding("skipped-file", what, where, "error") for where, what in files.skipped]
    if not found and not files.written:
        warn(no_entries(call))
    if not found:  # an invalid entry is left out, which would cause false findings in others
        found += [Finding("contradiction", problem, level="error") for problem in contradictions_among(files.entries)]
        default_allow = call["default"] == "allow" if call["default"] else None
        for entry, remark in remarks_among(files.entries, default_allow):
            found.append(Finding(remark.rule, str(remark), files.written[key_of(entry)].where(remark.path)))
        for one in stricter_results(files.entries, default_allow):
            found.append(Finding(_STRICTER, one.message, files.written[one.key].where(one.path), NOTE))
    return _report_lint(call, found, len(files.written))


def _lint_cluster(call: Call) -> int:
    with failing("Error reading the entries of the cluster"):
        entries, _ = read_cluster(call.client, DECIDING_KINDS)
        default_allow = call["default"] == "allow" if call["default"] else default_allows(call.client)
        origins = federated_origins(call.client)
    if call.client.was_filtered:
        warn("the token may not read all intentions, so some were not checked")
    stored = [entry for key, entry in sorted(entries.items()) if key[0] == INTENTIONS]
    found = [
        Finding(remark.rule, str(remark), title(entry))
        for entry in stored
        for remark in remarks(entry, entries.get, default_allow, origins)
        if remark.rule != HARMLESS
    ]
    for one in stricter_results(entries, default_allow, origins):
        found.append(Finding(_STRICTER, one.message, title(entries[one.key]), NOTE))
    return _report_lint(call, found, len(stored))


def _report_lint(call: Call, found: list[Finding], entries: int) -> int:
    nothing = "No errors or warnings" if found else "No findings"
    return report(found, call["format"], "rostra intention lint", f"{nothing} in {entries} entries")


def _plan(call: Call) -> int:
    if call["against"] and call["snapshot"]:
        raise UsageError("give -against or -snapshot, not both")
    files = read_files(call.args) if call["against"] or call["snapshot"] else read_files(call.args, in_cluster(call))
    wanted = files.entries
    default_allow = call["default"] == "allow"
    denies: dict[tuple[str, str], str] = {}
    origins: dict[str, Origin] = {}
    if call["against"]:
        before = read_files(call["against"], lambda same: same).entries
        after = wanted
    elif call["snapshot"]:
        before = read_snapshot(call["snapshot"])
        after = _applied(call, files, before, Setting(default_allow))
    else:
        with failing("Error reading the entries of the cluster"):
            before, _ = read_cluster(call.client, DECIDING_KINDS)
            default_allow = default_allow if call["default"] else default_allows(call.client)
            denies = _local_denies(call.client.get(path("connect", "intentions")))
            origins = federated_origins(call.client)
            setting = setting_of(call.client, owner_for(call), before)
        after = _applied(call, files, before, setting)
    for deny in sorted(set(denies.values())):
        warn(f"the local deny {deny} wins over these files in this datacenter, but not in others")
    found = []
    for effect in plan(*(Policy(entries, default_allow, denies, origins) for entries in (before, after))):
        file = files.written.get((INTENTIONS, effect.destination))
        rule = "may-differ" if effect.outcome == "changed" else f"newly-{effect.outcome}"
        more = {name.capitalize(): value for name, value in effect._asdict().items()}
        found.append(Finding(rule, str(effect), file.where() if file else "", more=more))
    if any(one.more["Requests"] for one in found):
        warn(ONLY_TCP)
    return report(found, call["format"], "rostra intention plan", "Nothing is newly allowed or denied")


def _applied(call: Call, files: Files, before: Entries, setting: Setting) -> Entries:
    outcome = applied(call, files, before, setting, as_any_owner=True)  # a checkout may have another name
    warn(*outcome.left_undone)
    return outcome.entries


COMMANDS = {
    "explain": Command(
        "intention explain [options] SRC DST",
        "Explain which intention decides a call, and what would change the result",
        _explain,
        (
            Flag("method", "HTTP method of the request.", default="GET"),
            Flag("path", 'Path of the request. Default: "/".', default="/"),
            Flag("header", "Header of the request, as Name:value.", "texts"),
            Flag("jwt", "File that holds the JWT of the request."),
            FORMAT,
        ),
        http_flags="server",
        text="Exit status: 0 allowed, 1 denied or a flag that cannot be parsed, 2 the check failed or -header"
        " is invalid.",
        max_args=None,
        example="rostra intention explain web api -method=POST -path=/orders",
    ),
    "lint": Command(
        "intention lint [options] [FILE|DIR...]",
        "Check configuration entries for invalid, unreachable or overly broad rules",
        _lint,
        (
            Flag(
                "default",
                "The cluster's default intention policy. Default: unknown for files.",
                values=("allow", "deny"),
            ),
            findings.FORMAT,
        ),
        http_flags="server",
        text="Files need no cluster, and are treated as the complete set of entries. Without files, the cluster's"
        " intentions are checked. Notes name the intentions that deny more than in Consul or Rostra 0.7."
        " Exit status: 0 no findings or only notes, 2 warnings, 1 errors.",
        max_args=None,
        example="rostra intention lint mesh/ -default=deny",
    ),
    "plan": Command(
        "intention plan [options] FILE|DIR...",
        "Show which calls `config apply` would newly allow or deny",
        _plan,
        (
            Flag(
                "against",
                "Compare with this file or directory instead of the cluster. -owner and -prune then have no effect.",
                "texts",
            ),
            Flag("snapshot", "Compare with this snapshot file instead of the cluster."),
            Flag(
                "default",
                "Policy for calls that match no intention. Default: the cluster's, or deny without a cluster.",
                values=("allow", "deny"),
            ),
            *(flag for flag in OWNERSHIP if flag.name != "force"),
            findings.FORMAT,
        ),
        http_flags="server",
        text="Exit status: 0 no changes, 2 changes, 1 error.",
        max_args=None,
        example="rostra intention plan mesh/",
    ),
}

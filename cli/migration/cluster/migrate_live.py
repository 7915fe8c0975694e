"""The steps of a live migration that concern the whole cluster, and `rostra migrate status`.

`server/migration/__init__.py` defines the terms.
"""

import time
from functools import partial
from typing import Any

from rostra.cli.api import parse_address, path
from rostra.cli.command import FORMAT, Call, Command, Flag
from rostra.cli.errors import Failed, UsageError
from rostra.cli.migration.cluster.resources import first_names
from rostra.cli.migration.migrate_source import FROM_FLAGS
from rostra.cli.output import columns, note, progress, say
from rostra.runtime.clients.client_settings import read_token_file
from rostra.runtime.parsing.pem import read_pem
from rostra.wire.methods.migration import HOLD_S, HOLD_S_MAX

BLOCKED = 2  # exit status
_ROUTE = path("operator", "migration")
#: How long `follow` waits for a first copy that keeps failing.
_FAILING_S = 15.0
_SHOWN_MAX = 20
_NEW_ACCESS = "This replaces the addresses and credentials with which the servers reach Consul. The phase stays."
_EFFECTS = {
    "share-root": "This writes to Consul: it replaces the mesh root there and in Rostra with one new root."
    " If Consul's root is in Vault, only Rostra changes.",
    "follow": "This only reads from Consul. Rostra becomes its copy, and refuses other writes until the cut-over.",
    "abandon": "This deletes the hosts' tokens, also in Consul. Rostra keeps the copy, and accepts writes again.",
    "cut-over": "This writes to Consul: its policies stop allowing writes of keys, and later changes are copied to it."
    " Clients' writes wait for up to {hold:g} s.",
    "go-back": "This writes to Consul: it gets the last changes and its original policies. Clients' writes wait for up"
    " to {hold:g} s. ModifyIndex and LockIndex return to Consul's lower values.",
    "finalize": "This cannot be undone: first run `rostra migrate retire -preview` on each host. It writes to Consul"
    " to delete the migration's key, stops copying keys there, and rotates a generated mesh root.",
}


def _step(name: str, call: Call) -> int:
    body: dict[str, Any] = {"Preview": call["preview"], "OldACLs": call.flags.get("old-acls") or ""}
    body["Discard"] = any(call.flags.get(flag) for flag in ("force", "prune", "discard-bypassed", "fence-afterwards"))
    if name in ("share-root", "follow"):
        body |= _consul_access(call)
    if call.flags.get("discard-refused"):
        body["DiscardRefused"] = True
    if (hold_s := call.flags.get("hold", HOLD_S)) != HOLD_S:
        body["Hold"] = f"{hold_s:f}s"
    is_repeated = name == "follow" and _read_status(call)["Phase"] != "none"
    note(_NEW_ACCESS if is_repeated else _EFFECTS[name].format(hold=hold_s))
    try:
        outcome = call.client.decoded(call.client.put(f"{_ROUTE}/{name}", body))
    except Failed as error:
        raise Failed(f"{error}. The phase is now: {_read_status(call)['Phase']}") from None
    is_done = not outcome["Obstacles"] and not call["preview"]
    if is_done and name == "follow":
        outcome["Notes"] += _await_first_copy(call)
    if not call.print_if_json(outcome):
        _show_outcome(call, outcome)
    return BLOCKED if outcome["Obstacles"] else 0


def _show_outcome(call: Call, outcome: dict[str, Any]) -> None:
    _show("Notes", outcome["Notes"])
    _show("Obstacles", outcome["Obstacles"])
    if outcome["HeldSeconds"]:
        say(f"Writes were held for {outcome['HeldSeconds']:.2f} s.")
    if outcome["Obstacles"]:
        say(f"Not done. Phase: {outcome['Phase']}")
    elif call["preview"]:
        say("No obstacles. Nothing was changed.")
    else:
        say(f"{'Done' if outcome['Changed'] else 'Nothing to do'}. Phase: {outcome['Phase']}")


def _follow(call: Call) -> int:
    return _step("abandon" if call["undo"] else "follow", call)


def _consul_access(call: Call) -> dict[str, Any]:
    if not call["from"]:
        raise UsageError("-from is missing: give the addresses of Consul agents, such as 10.0.0.5:8500,10.0.0.6:8500")
    files = {"CAPem": call["from-ca-file"], "CertPem": call["from-client-cert"], "KeyPem": call["from-client-key"]}
    return {
        "Addresses": [parse_address(one.strip()) for one in call["from"].split(",")],
        "Token": read_token_file(call["from-token-file"]) if call["from-token-file"] else "",
        **{field: read_pem(file) for field, file in files.items() if file},
    }


def _await_first_copy(call: Call) -> list[str]:
    """Return the problems after the first copy. Raises Failed if it keeps failing."""
    healthy_at = time.monotonic()
    for status in call.client.poll(_ROUTE, "See `rostra migrate status`"):
        if status["Phase"] != "following":
            return []  # no copy was awaited, so the problems may be those of the previous token
        if status["LagSeconds"] is not None:
            break
        if not status["Problems"]:
            healthy_at = time.monotonic()
        elif time.monotonic() - healthy_at > _FAILING_S:
            raise Failed(f"the first copy is not complete, and the servers keep trying: {status['Problems'][0]}")
        progress(f"{status['Keys']} keys")
    return list(status["Problems"])


def _read_status(call: Call) -> dict[str, Any]:
    status = call.client.find(_ROUTE)
    if status is None:
        raise Failed(f"{call.client.address} is not Rostra: give Rostra's own port with -http-addr")
    return dict(status)


def _status(call: Call) -> int:
    status = _read_status(call)
    if not call.print_if_json(status):
        _show_status(status)
    return BLOCKED if status["Problems"] else 0


def _show_status(status: dict[str, Any]) -> None:
    if status["Phase"] == "none":
        say("This cluster is not migrating. `rostra migrate follow` begins a live migration from Consul.")
        return
    hosts = status["Hosts"]
    rows = [
        ["Phase:", status["Phase"]],
        ["Home:", status["Home"].capitalize()],
        ["Consul:", ", ".join(status["Consul"])],
        ["Lag:", "-" if status["LagSeconds"] is None else f"{status['LagSeconds']} s"],
        ["Data:", f"{status['Keys']} keys, {status['Sessions']} sessions"],
        ["Hosts:", f"{sum(host['Fronted'] for host in hosts)} of {len(hosts)} fronted"],
        ["Hosts left:", first_names(status["HostsLeft"], _SHOWN_MAX) or "none"],
        ["Compared:", f"{sum(host['Compared'] for host in hosts)} responses"],
        ["Next step:", status["NextStep"]],
    ]
    say(columns(rows))
    _show("Responses that differ", [f"{host['Node']}: {one}" for host in hosts for one in host["Differences"]])
    _show("Problems", status["Problems"])


def _show(title: str, lines: list[str]) -> None:
    if lines:
        more = ["and more: see -format=json"] if len(lines) > _SHOWN_MAX else []
        say(f"{title}:", *(f"    {line}" for line in lines[:_SHOWN_MAX] + more))


_FROM = (
    Flag("from", "TCP addresses of Consul agents that every Rostra server can reach, separated by commas. Required."),
    *FROM_FLAGS[1:],
)
_PREVIEW = Flag("preview", "Name the obstacles without changing anything.", "switch")
_DISCARD = Flag(
    "discard-bypassed", "Give up the changes that were made directly in Consul since the cut-over.", "switch"
)
_DISCARD_REFUSED = Flag(
    "discard-refused", "Give up the changes of objects that Consul cannot store. Rostra loses them too.", "switch"
)
_HOLD = Flag("hold", f"How long clients' writes may wait, up to {HOLD_S_MAX:g}s.", "duration", HOLD_S)
_EXIT = " Exit status: 0 done, 2 there are obstacles, 1 error."
_command = partial(Command, http_flags="agent")

LIVE_COMMANDS = {
    "share-root": _command(
        "migrate share-root -from=ADDRESSES [options]",
        "Give Consul and Rostra the same mesh root, so that sidecars can move one by one",
        partial(_step, "share-root"),
        (*_FROM, Flag("force", "Replace Rostra's root although its catalog has proxies.", "switch"), _PREVIEW, FORMAT),
        text="Run this before `migrate follow`. Consul must not be federated."
        " It must use its built-in CA or Vault. Rostra adopts Consul's trust domain." + _EXIT,
        example="rostra migrate share-root -from=10.0.0.5:8500 -from-token-file=consul.token -preview",
    ),
    "follow": _command(
        "migrate follow -from=ADDRESSES [options]",
        "Begin a live migration: copy Consul continuously, with its sessions and locks",
        _follow,
        (
            *_FROM,
            Flag(
                "prune",
                "Delete what Consul does not have, except ACL objects, and overwrite keys whose values differ.",
                "switch",
            ),
            Flag(
                "old-acls",
                "What to do with ACL objects that Consul lacks, and that Rostra got during or after an earlier copy.",
                values=("keep", "delete"),
            ),
            Flag(
                "undo",
                "Abandon the migration. Consul must be the home, and no host may be attached. Needs no -from.",
                "switch",
            ),
            _PREVIEW,
            FORMAT,
        ),
        text="The Consul token needs global-management. The servers store it encrypted until the migration ends. Run"
        " the command again, in any phase, to replace the addresses or the token." + _EXIT,
        example="rostra migrate follow -from=10.0.0.5:8500,10.0.0.6:8500 -from-token-file=consul.token",
    ),
    "cut-over": _command(
        "migrate cut-over [options]",
        "Make Rostra the home of keys, sessions and policy, once every host is fronted",
        partial(_step, "cut-over"),
        (
            Flag(
                "fence-afterwards",
                "Change Consul's policies just after the cut-over, if there are too many to do so within it. Until"
                " then, a write that bypasses Rostra is reported instead of refused.",
                "switch",
            ),
            _HOLD,
            _PREVIEW,
            FORMAT,
        ),
        text="Sessions keep their IDs, and locks their holders. If the cut-over cannot finish within -hold, it undoes"
        " itself. Consul must not be federated, or have peerings." + _EXIT,
        example="rostra migrate cut-over -preview",
    ),
    "go-back": _command(
        "migrate go-back [options]",
        "Make Consul the home again after a cut-over",
        partial(_step, "go-back"),
        (_DISCARD, _DISCARD_REFUSED, _HOLD, _PREVIEW, FORMAT),
        text="Sessions from before the cut-over keep their locks. Newer sessions end, and their locks become free when"
        " Consul expires them: within twice their TTL, or 20 s without one, plus the lock-delay." + _EXIT,
        example="rostra migrate go-back -preview",
    ),
    "finalize": _command(
        "migrate finalize [options]",
        "Give up the way back to Consul, so that its agents can be retired",
        partial(_step, "finalize"),
        (_DISCARD, _PREVIEW, FORMAT),
        text="With -discard-bypassed, Consul need not be reachable. The migration ends when the last host is"
        " retired." + _EXIT,
        example="rostra migrate finalize -preview",
    ),
    "status": _command(
        "migrate status [options]",
        "Show the phase of a live migration, its lag, the hosts that are left and the next step",
        _status,
        (FORMAT,),
        text="Exit status: 0 no problems, 2 there are problems, 1 error.",
        example="rostra migrate status",
    ),
}

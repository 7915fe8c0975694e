"""The steps of `rostra mesh check` for calls that cross a link, at the caller's site and at the destination's.

A broken target fails the check only if no failover target works. A federated datacenter is asked for its intention. A
peer shares nothing but its exports, so the check names the command that continues there.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

from rostra.acl.intention_marks import qualified
from rostra.cli.api import ApiError, Client, Json, path
from rostra.cli.commands.service_mesh import mesh_host_denies
from rostra.cli.diagnosis import FAIL, NOTE, OK, SKIP, Result
from rostra.wire.values.shell import shell_words

FACTS = path("internal", "mesh-check")
_READS_ALL = "set CONSUL_HTTP_TOKEN to a token that may read all services and nodes"
_LINK_FIXES = {
    "pending": "use its token at {name}",
    "waiting": "run `rostra link accept {name}`",
    "terminated": "{name} has removed it; run `rostra link remove {name}`, and link again",
    "conflict": "choose the primary, and run `rostra link follow PRIMARY` at the other site",
}
_CONNECT = "check that the servers of {name} run and can be reached; see `rostra link status {name}`"


class Caller(NamedTuple):
    """The service whose upstream is checked, with the response of FACTS for that upstream.

    `local_intention(destination)` tests the intention for a target in this datacenter.
    """

    client: Client
    service: str
    facts: Json
    request_path: str
    local_intention: Callable[[str], Iterable[Result]]


def of_upstream(caller: Caller, name: str) -> Iterator[Result]:
    """Test each route of the upstream `name`, and each of its failover targets."""
    routes = caller.facts["Routes"]
    shown = set[Result]()
    targets = dict.fromkeys(_label(one) for splits in routes for split in splits for one in split)
    yield Result(OK, f"discovery chain of {name}", f"{caller.facts['Protocol']} to {', '.join(targets)}")
    for splits in routes:
        for result in _of_route(caller, name, splits):
            if result not in shown:
                shown.add(result)
                yield result


def _of_route(caller: Caller, name: str, splits: list[list[Json]]) -> Iterator[Result]:
    steps = [[(one, _until_failure(_steps(caller.facts, one))) for one in split] for split in splits]
    if all(results[-1].status == FAIL for split in steps for _, results in split):
        # The first target is the one to fix, so its failure comes last.
        first, *others = (results for split in steps for _, results in split)
        yield from (results[-1]._replace(status=NOTE) for results in others)
        yield from first
        return
    for split in steps:
        used = next((one for one, results in split if results[-1].status != FAIL), None)
        for target, results in split:
            if results[-1].status == FAIL:
                yield results[-1]._replace(status=NOTE)
                continue
            yield from results
            if target is used and target is not split[0][0]:
                yield Result(NOTE, f"failover of {name}", f"calls go to {_label(target)}")
            for result in _intention(caller, target):
                is_spare = target is not used and result.status != OK
                yield result._replace(status=NOTE, found=f"after a failover: {result.found}") if is_spare else result


def _until_failure(results: Iterable[Result]) -> list[Result]:
    found = []
    for result in results:
        found.append(result)
        if result.status == FAIL:
            break
    return found


def _label(target: Json) -> str:
    name = ".".join(filter(None, (target["Subset"], target["Service"])))
    return f"{name} at {target['Site']}" if target["Site"] else f"{name} here"


def _steps(facts: Json, target: Json) -> Iterator[Result]:
    """Yield the tests of one target, except for its intention. Read them only up to the first failure."""
    name = target["Site"]
    service = target["Service"]
    title = f"endpoints of {_label(target)}"
    see = f"see `rostra explain service {shell_words(service)}`"
    if name:
        yield from of_link(facts, name, "peer" if target["IsPeer"] else "datacenter")
        yield from _import(facts, target)
        see += f" at {name}"
        if not target["Via"]:
            fix = "correct the upstream or the service's configuration entries, or remove the block if one is named"
            yield Result(FAIL, f"route to {_label(target)}", "; ".join(facts["Problems"]) or "there is none", fix)
    if target["Healthy"]:
        yield Result(OK, title, f"{target['Healthy']} of {target['Total']} healthy")
    elif facts["FilteredByACLs"] and not target["Total"]:
        yield Result(SKIP, title, "the token sees no instance", _READS_ALL)
    else:
        fix = f"{see}; each instance needs a sidecar and must match the subset"
        yield Result(FAIL, title, f"no healthy instance ({target['Total']} in the mesh)", fix)
    if name:
        yield from _gateways(facts, target)


def of_link(facts: Json, name: str, named_as: str = "") -> Iterator[Result]:
    """Test the link to a site and its trust bundle. `named_as` is "peer" or "datacenter", or "" if either is right."""
    site = facts["Sites"].get(name)
    title = f"link to {name}"
    if site is None:
        known = f"the linked sites are {', '.join(sorted(facts['Sites']))}" if facts["Sites"] else "there are no links"
        commands = {"peer": f"peering generate-token -name={name}", "datacenter": f"link create {name}"}
        ways = (f"as a {kind} with `rostra {command}`" for kind, command in commands.items() if named_as in ("", kind))
        yield Result(FAIL, title, f"unknown site: {known}", f"correct the name, or link it {', or '.join(ways)}")
        return
    kind = "peer" if site["IsPeer"] else "datacenter"
    reason = site["Reason"]
    if named_as not in ("", kind):
        field = (
            "destination_peer in an upstream, or Peer" if site["IsPeer"] else "datacenter in an upstream, or Datacenter"
        )
        yield Result(FAIL, title, f"{name} is a {kind}, not a {named_as}", f"name it with {field} in a resolver")
    elif site["State"] != "active":
        found = f"{site['State']} since {site['Since']}" + f": {reason}" * bool(reason)
        yield Result(FAIL, title, found, _LINK_FIXES.get(site["State"], _CONNECT).format(name=name))
    else:
        yield Result(OK, title, f"{kind}, active since {site['Since']}")
        if site["TrustDomain"]:
            yield Result(OK, f"trust bundle of {name}", site["TrustDomain"])
        else:
            fix = f"see `rostra link status {shell_words(name)}` here, and `rostra connect ca status` at both sites"
            yield Result(FAIL, f"trust bundle of {name}", reason or "it has not arrived, or was refused", fix)
        if reason:
            yield Result(NOTE, title, reason)


def _import(facts: Json, target: Json) -> Iterator[Result]:
    name = target["Site"]
    service = target["Service"]
    state = target.get("Import")
    title = f"import of {service} from {name}"
    ours = facts["Sites"][name]["OurName"]
    if state is None:
        yield Result(SKIP, title, f"the token lacks service:read on {service}", _READS_ALL)
    elif state == "imported":
        yield Result(OK, title, "exported to this site" if target["IsPeer"] else "imported")
    elif state == "not exported":
        export = shell_words("rostra", "services", "export", f"-name={service}", f"-consumer-peers={ours}")
        yield Result(FAIL, title, f"not exported: {name} does not export it to this site", f"at {name}, run `{export}`")
    elif state == "over quota":
        fix = f"export fewer services or instances at {name}; see `rostra link status {shell_words(name)}`"
        yield Result(NOTE if target["Healthy"] else FAIL, title, f"over quota: {target['ImportReason']}", fix)
    else:
        fix = f"register {service} with a sidecar at {name}; the proxy's token needs service:read on it"
        yield Result(FAIL, title, target["ImportReason"], fix)


def _gateways(facts: Json, target: Json) -> Iterator[Result]:
    name = target["Site"]
    via = target["Via"]
    needed = {"this site": facts["Gateways"]} if "local" in via else {}
    needed |= {name: facts["Sites"][name]["Gateways"]} if via != ["direct"] else {}
    if "direct" in via:
        yield Result(OK, f"way to {name}", "direct" + ", or else through mesh gateways" * bool(needed))
    for place, counts in needed.items():
        result = gateways_at(place, counts, facts["FilteredByACLs"])
        yield result._replace(status=NOTE) if "direct" in via and result.status != OK else result


def gateways_at(place: str, counts: Json, is_filtered: bool) -> Result:
    title = f"mesh gateways at {place}"
    if counts["Healthy"]:
        return Result(OK, title, f"{counts['Healthy']} of {counts['Total']} healthy")
    if counts["Total"]:
        fix = f"run `rostra doctor` on the gateways' hosts at {place}"
        return Result(FAIL, title, f"no healthy gateway ({counts['Total']} registered)", fix)
    if is_filtered:
        return Result(SKIP, title, "the token sees no gateway", _READS_ALL)
    fix = f'register a service with kind = "mesh-gateway" at {place}, or change the mesh gateway mode'
    return Result(FAIL, title, "no gateway is registered", fix)


def of_gateway(client: Client, service: str) -> Iterator[Result]:
    """Test the links of a mesh gateway's site. A broken link is only a note, because the gateway serves the others."""
    facts = client.get(FACTS, {"destination": service})
    for name in facts["Sites"]:
        results = _until_failure(of_link(facts, name))
        yield from [results[-1]._replace(status=NOTE)] if results[-1].status == FAIL else results
    yield Result(NOTE, "services", "only a caller can send a request through; run `rostra mesh check CALLER SERVICE`")


# -- intentions --------------------------------------------------------------------------------------------------------


def command_there(facts: Json, source: str, target: Json) -> str:
    """Return the instruction to continue the check at the target's site."""
    name = qualified(facts["Sites"][target["Site"]]["OurName"], source)
    return f"at {target['Site']}, run `{shell_words('rostra', 'mesh', 'check', name, target['Service'])}`"


def fix_for_request(facts: Json, source: str) -> str:
    """Return what to do if the test request fails, or "" if it goes to an instance in this datacenter."""
    targets = (one for splits in facts["Routes"] for split in splits for one in split)
    used = next((one for one in targets if one["Healthy"] and one["Via"]), None)
    return command_there(facts, source, used) if used and used["Site"] else ""


def _intention(caller: Caller, target: Json) -> Iterable[Result]:
    name = target["Site"]
    service = target["Service"]
    if not name:
        return caller.local_intention(service)
    title = f"intention {caller.service} => {service} at {name}"
    there = command_there(caller.facts, caller.service, target)
    if target["IsPeer"]:
        return [Result(NOTE, title, f"the intentions of {name} decide, and a peer does not share them", there)]
    source = qualified(caller.facts["Sites"][name]["OurName"], caller.service)
    try:
        result = explained(caller.client, title, source, service, caller.request_path, name)
    except ApiError as error:
        return [Result(SKIP, title, f"{name} could not be asked: {error.text}", there)]
    return [result._replace(fix=result.fix and f"at {name}: {result.fix}")]


def explained(
    client: Client, title: str, source: str, destination: str, request_path: str, datacenter: str = ""
) -> Result:
    """Ask a datacenter, by default this one, which intention decides about a call. Raises ApiError."""
    if denied := mesh_host_denies.failure(client, title, source, destination, datacenter):
        return denied
    call = {"source": source, "destination": destination, "path": request_path or None, "dc": datacenter or None}
    found = client.get(path("connect", "intentions", "explain"), call)
    rule = found["Winner"] if found["Winner"] != "none" else ""
    if found["Allowed"]:
        return Result(OK, title, f"allowed by {rule or 'default'}")
    why = f"denied{f' by {rule}' * bool(rule)}: {'; '.join(found['Because'])}"
    if "permissions)" in rule and not request_path and "Protocol" not in found["Change"]:
        return Result(NOTE, title, f"GET / is {why}", "give an allowed path with -path")
    return Result(FAIL, title, why, found["Change"])


# -- at the destination's site -----------------------------------------------------------------------------------------


def of_source(
    client: Client, site: str, source: str, destination: str, request_path: str, healthy: Callable[[Json], list[str]]
) -> Iterator[Result]:
    """Test whether `source` at another site can call `destination` at this one. No traffic is sent.

    `healthy(target)` returns the node of each healthy instance of a target of a discovery chain. Raises ApiError.
    """
    facts = client.get(FACTS, {"destination": destination})
    name = qualified(site, source)
    yield from of_link(facts, site)
    targets = client.get(path("discovery-chain", destination))["Chain"]["Targets"].values()
    local = [one for one in targets if "Peer" not in one and one["Datacenter"] not in facts["Sites"]]
    if not facts["Sites"][site]["IsPeer"]:  # its own entries have chosen the service
        local = [{"Service": destination, "Subset": {}}]
    for service in sorted({one["Service"] for one in local}):
        yield explained(client, f"export and intention {name} => {service}", name, service, request_path)
    title = f"endpoints of {destination}"
    count = sum(len(healthy(target)) for target in local)
    if count:
        yield Result(OK, title, f"{count} healthy")
    elif facts["FilteredByACLs"]:
        yield Result(SKIP, title, "the token sees no healthy instance", _READS_ALL)
    else:
        fix = f"see `rostra explain service {shell_words(destination)}`; each instance needs a sidecar"
        yield Result(FAIL, title, "no healthy instance", fix)
    if facts["Gateways"]["Total"]:
        yield gateways_at("this site", facts["Gateways"], facts["FilteredByACLs"])
    else:
        yield Result(NOTE, "mesh gateways at this site", f"none is known, so {site} must reach the sidecars directly")

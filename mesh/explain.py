"""Explain why a call is allowed or denied, for `rostra intention explain` and its API route."""

from rostra.acl.intention import precedence, spelled
from rostra.acl.intention_marks import split_source
from rostra.acl.permission import HttpIntention, HttpRequest, Verdict, decide_request, written_action
from rostra.mesh.fields import Json
from rostra.mesh.plan import Policy
from rostra.wire.values.shell import shell_words


def explain_call(policy: Policy, source: str, destination: str, request: HttpRequest) -> Json:
    """Return the decision, its reasons, and how to change it. `request` matters only for an L7 intention."""
    fitting = policy.fitting(source, destination)
    ruling = policy.ruling(source, destination)
    winner = _spelled(fitting[0]) if fitting else "none"
    overruled = fitting[1:]
    site = split_source(source)[0]
    origin = policy.origin(source)
    if origin is None:
        allowed = False
        reasons = [f"no site is linked as {site}, or its roots have not arrived yet"]
        change = "check the link with `rostra link list` or `rostra peering list`"
    elif origin.is_shut_out:
        allowed = False
        reasons = [f"{destination} is not exported to the peer {site}, so no intention applies"]
        change = shell_words("rostra", "services", "export", f"-name={destination}", f"-consumer-peers={site}")
    elif deny := policy.local_deny(source, destination):
        winner = f"{deny} (local deny)"
        overruled = fitting
        allowed = False
        reasons = ["a local deny wins over every intention in this datacenter"]
        change = shell_words("rostra", "link", "unblock", *deny.split(" => ", 1))
    elif isinstance(ruling, bool):
        allowed = ruling
        reasons, change = _of_connection(source, destination, fitting, ruling)
        if origin.is_peer and not (fitting and fitting[0].peer):
            reasons.append(f"only an intention with Peer = {site} can allow a service of that peer")
    else:
        verdict = decide_request(source, destination, request, [ruling], policy.default(source))
        allowed = verdict.allowed
        reasons, change = _of_request(ruling, request, verdict)
        while verdict.of_fallback:
            verdict = verdict.of_fallback
            overruled = [one for one in overruled if spelled(one) != spelled(verdict.winner)]
    return {
        "Allowed": allowed,
        "Winner": winner,
        "Because": reasons,
        "Overruled": [_spelled(one) for one in overruled],
        "Default": "allow" if policy.default(source) else "deny",
        "Change": change,
    }


def _of_connection(source: str, destination: str, fitting: list[HttpIntention], allowed: bool) -> tuple[list[str], str]:
    """Return the reasons for an L4 decision, and the change that would reverse it."""
    if fitting and (fitting[0].permissions or fitting[0].jwt):
        why = f"the intention has L7 rules, but {destination} uses tcp, so all connections are denied"
        return [why], f'set Protocol = "http" in the service-defaults of {destination}'
    site, service = split_source(source)
    is_exact = any(one.peer == site and precedence(*one[:2]) == precedence(service, destination) for one in fitting)
    flags = ["-deny" if allowed else "-allow", *(["-replace"] if is_exact else ())]
    why = "the most specific intention applies" if fitting else "no intention matches, so the default policy applies"
    return [why], shell_words("rostra", "intention", "create", *flags, source, destination)


def _of_request(winner: HttpIntention, request: HttpRequest, verdict: Verdict) -> tuple[list[str], str]:
    if verdict.refusal:
        return [verdict.refusal], "correct the request"
    if not winner.permissions:
        return ["the request's JWT meets the entry's requirements"], "require another claim in the entry's JWT block"
    reasons = [f"an application may read the path as {verdict.path}"] if verdict.path != request.path else []
    change = f"add a permission that {'denies' if verdict.allowed else 'allows'} {request.method} {verdict.path}"
    at = len(verdict.passed)
    place = f" before Permissions[{at}]" if at < len(winner.permissions) else ""
    return [*reasons, *_of_permissions(winner, verdict)], change + place


def _of_permissions(intention: HttpIntention, verdict: Verdict) -> list[str]:
    reasons = [f"Permissions[{i}] does not match: {why}" for i, why in enumerate(verdict.passed)]
    if (at := len(verdict.passed)) < len(intention.permissions):
        permission = intention.permissions[at]
        return [*reasons, f"Permissions[{at}] matches, and its action is {permission['Action']}"]
    if intention.fallback is None or verdict.of_fallback is None:
        return [*reasons, "no permission matches, so the default policy applies"]
    reasons.append(f"no permission matches and the last is an allow, so this applies: {_spelled(intention.fallback)}")
    lower = _of_permissions(intention.fallback, verdict.of_fallback) if intention.fallback.permissions else []
    return [*reasons, *(f"{spelled(intention.fallback)}: {reason}" for reason in lower)]


def _spelled(one: HttpIntention) -> str:
    action = written_action(one.action, one.permissions, one.jwt) or f"{len(one.permissions)} permissions"
    return f"{spelled(one)} ({action}), precedence {precedence(one.source, one.destination)}"

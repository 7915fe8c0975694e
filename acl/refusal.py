"""Explain a denial: the missing permission in Consul's words, and the rule that would grant it."""

from collections.abc import Callable

from rostra.acl.authorizer import DENIED, Authorizer
from rostra.acl.policy_authorizer import PolicyAuthorizer
from rostra.acl.required_permissions import RecordingAuthorizer
from rostra.acl.rules import SINGLE, Grant


def refusal(who: str, can: Authorizer, allowed: Callable[[Authorizer], bool], asked: str) -> str:
    """Build the "Permission denied" message for a refused request. The message names the missing permission.

    `allowed` is the request's permission check, which is run again with `can` to find that permission. `who` names the
    caller, such as "anonymous token". `asked` is the text of the request. The message names a resource only if that
    name occurs in `asked`, because the caller may not be allowed to know other names.
    """
    recorder = RecordingAuthorizer(can)
    if allowed(recorder) or recorder.refused is None:  # no rule could allow it, or it was just granted
        return DENIED
    question, *names = recorder.refused
    name = names[0] if names else ""
    resource, verb, *all_below = question.split("_")
    is_told = name in asked
    on = f' on "{name}"' if is_told and resource not in SINGLE else ""
    lacks = f"{DENIED}: {who} lacks permission '{resource}:{verb}'{on}"
    if all_below and is_told and isinstance(can, PolicyAuthorizer) and (grant := can.obstacle(verb, resource, name)):
        return f"{lacks}, because of its rule {grant.rule}"
    rule = Grant(resource, name if is_told else "…", bool(all_below), verb).rule
    return f"{lacks}, which a policy with {rule} grants"

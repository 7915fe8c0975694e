"""Find the parts of a policy that should restrict a token, and do not. A new policy with such a part is refused.

A part restricts if it denies, or if it allows less than a broader rule of the same policy.
"""

from rostra.acl.policy_authorizer import PolicyAuthorizer
from rostra.acl.rules import LEVELS, Grant, Remark, Rules


def lost_restrictions(rules: Rules) -> list[Remark]:
    """Return the remarks for which a new policy is refused, each with the text of its refusal."""
    if not any(one.meant or one.is_restriction for one in rules.remarks):
        return []
    policy = PolicyAuthorizer(rules.grants)
    in_force = set(rules.grants)
    found = []
    for remark in rules.remarks:
        missing = [grant for grant in remark.meant if grant not in in_force]
        if remark.is_restriction or any(_restricts(grant, policy) for grant in missing):
            found.append(remark._replace(text=f"a restriction would have no effect: {remark.text}"))
    return found


def _restricts(meant: Grant, policy: PolicyAuthorizer) -> bool:
    if meant.level == "deny":  # it may be aimed at another policy of the token, or at the default policy
        return True
    broader = policy.decides(meant.resource, meant.name + "\0" * meant.is_prefix)
    return broader is not None and broader.level != "deny" and LEVELS.index(broader.level) > LEVELS.index(meant.level)

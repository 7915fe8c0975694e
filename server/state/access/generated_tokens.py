"""Recognizes the *generated* tokens: those that Rostra or its Ansible roles created for one node or service instance.

No release marks these tokens, so they are recognized by their description, together with their identity or AccessorID.
Commands depend on these rules, so changing them needs a new feature level.
"""

import re

from rostra.server.state.access.acl import MANAGEMENT, TokenRow
from rostra.server.state.engine.lookups import Lookups
from rostra.wire.conventions.local_accessor import local_accessor, service_accessor

_DESCRIPTION = re.compile(
    r"agent of (?P<agent>[^,]+)(?:, (?:by join token \S+|the founder|from a rebuild|created again on \S+))?"
    r"|service (?P<id>.+) on node (?P<service>.+)"
    r"|rostra-(?:dns|dns-temporary|backup|monitoring) on (?P<ansible>.+)"
)


def described_node(token: TokenRow) -> str:
    """Return the node that a token's description names, if it has the form of a generated one, and otherwise ""."""
    found = _DESCRIPTION.fullmatch(token.description)
    return found["agent"] or found["service"] or found["ansible"] if found else ""


def is_for_service(token: TokenRow) -> bool:
    """Return whether a generated token belongs to a service instance, and not to a node."""
    return token.description.startswith("service ")


def is_generated(tables: Lookups, token: TokenRow) -> bool:
    """Return whether a token is generated. One that an operator has made a management token no longer counts."""
    found = _DESCRIPTION.fullmatch(token.description)
    if found is None or MANAGEMENT in token.policies:
        return False
    if found["service"]:
        accessor = service_accessor(found["service"], found["id"])
        return token.accessor in (accessor, local_accessor(accessor))
    if found["ansible"]:
        policies = filter(None, map(tables.policies.get, token.policies))
        return any(token.description.startswith(policy.name) for policy in policies)
    if "," not in token.description:  # `rostra init` writes this for a server, but an operator might for any node
        member = tables.members.get(found["agent"])
        if member is None or member.role != "server":
            return False
    return ("node", found["agent"].lower(), (tables.cluster.rows[""].datacenter,)) in token.identities

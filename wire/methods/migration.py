"""RPC methods of a live migration from Consul. The leader serves them.

`server/migration/__init__.py` defines the terms.
"""

import re
from collections.abc import Sequence
from typing import Any, NotRequired, TypedDict

from rostra.wire.errors import BadRequest
from rostra.wire.methods import Done, Method, NoArguments, ReadMethod

#: The longest that a step may take. Writes are held for only a part of it.
STEP_S = 28.0
#: How long a step may hold writes: by default, and at most. Agents refuse a write that has waited for 20 s.
HOLD_S = 3.0
HOLD_S_MAX = 15.0
STEPS = ("share-root", "follow", "abandon", "cut-over", "go-back", "finalize")
ADDRESSES_MAX = 8
#: Precedes the name of a key or an object that was deleted directly in Consul.
DELETED = "deleted "
PEM_CHARS_MAX = 256 << 10
#: The token of the leader's copier, and the headers with which it keeps an object's ID and a login's auth method.
COPIER_ACCESSOR = "c0b1e400-0000-4000-8000-000000000001"
COPIED_ID = "X-Rostra-Copied-ID"
COPIED_METHOD = "X-Rostra-Copied-Method"


class HostReport(TypedDict):
    attached: bool
    fronted: bool
    acknowledged: int  # the epoch of the phase that the agent obeys, or 0 while an earlier write is in flight
    problems: Sequence[str]
    compared: int
    differences: Sequence[str]
    consul_sidecars: Sequence[str]  # the services whose sidecar still belongs to Consul
    node: NotRequired[str]  # set by the server that forwards the report


#: Report the calling node's state. `attached` and `fronted` are committed before the reply.
MIGRATION_REPORT = Method[HostReport, Done]("migration.report")


class ConsulAccess(TypedDict):
    addresses: Sequence[str]
    token: str
    ca_pem: str
    client_pem: str  # a certificate and its key


class StepRequest(TypedDict):
    step: str
    is_preview: bool
    discards: bool  # the operator accepts the loss of data: see each step
    old_acls: str  # for "follow": "keep" or "delete" what may be left from an earlier copy, or "" to stop at it
    consul: ConsulAccess  # for "share-root" and "follow"
    hold_s: NotRequired[float]  # for "cut-over" and "go-back"
    discards_refused: NotRequired[bool]  # for "go-back": give up the objects that Consul cannot store


def check_step(request: StepRequest) -> None:
    """Raise BadRequest unless the request is well-formed and within the limits."""
    consul = request["consul"]
    if request["step"] not in STEPS:
        raise BadRequest(f"unknown step; the steps are {', '.join(STEPS)}")
    if request["step"] in STEPS[:2] and not 0 < len(consul["addresses"]) <= ADDRESSES_MAX:
        raise BadRequest(f"give between 1 and {ADDRESSES_MAX} addresses of Consul agents")
    if request["old_acls"] not in ("", "keep", "delete"):
        raise BadRequest("OldACLs must be keep or delete")
    if not HOLD_S <= request.get("hold_s", HOLD_S) <= HOLD_S_MAX:
        raise BadRequest(f"the hold must be between {HOLD_S:g}s and {HOLD_S_MAX:g}s")
    for address in consul["addresses"]:
        if not re.fullmatch(r"https?://([\w.-]{1,253}|\[[0-9a-fA-F:.]{2,45}\])(:\d{1,5})?", address, re.ASCII):
            raise BadRequest(f"{address[:100]!r} is not http://HOST:PORT or https://HOST:PORT")
    if not re.fullmatch(r"[ -~]{0,255}", consul["token"]):
        raise BadRequest("the Consul token must have at most 255 printable ASCII characters")
    if len(consul["ca_pem"]) + len(consul["client_pem"]) > PEM_CHARS_MAX:
        raise BadRequest(f"the certificates for Consul have more than {PEM_CHARS_MAX} characters")


#: The replies of these two are the JSON of the HTTP API.
MIGRATION_STEP = Method[StepRequest, dict[str, Any]]("migration.step")
MIGRATION_STATUS = ReadMethod[NoArguments, dict[str, Any]]("migration.status")


class CopyJob(TypedDict):
    """One pass of the leader's copier process. An object's name is its kind, a colon, a space and its own name."""

    direction: str  # "to-rostra", "to-consul", "survey", which only lists what Consul lacks, or "none"
    own: Sequence[str]  # objects that stay in Rostra although Consul lacks them
    bypassed: Sequence[str]  # objects that are left as they are in Consul
    overwrites: bool  # do not look for further ones
    is_copied: NotRequired[bool]  # Consul has received every change of Rostra's objects, except for nodes
    members: Sequence[str]  # the nodes that run a Rostra agent
    agents: Sequence[str]  # the nodes that are already known to run a Consul agent
    attached: Sequence[str]
    node_indexes: dict[str, int]  # of the services of each other node in Rostra


class CopyResult(TypedDict):
    error: str  # why the pass is incomplete
    differences: list[str]  # the objects that cannot be copied to Rostra
    refused: dict[str, str]  # the objects that cannot be copied to Consul, each with the reason
    logins: list[str]  # the tokens of logins whose copies in Consul cannot log out
    bypassed: list[str]
    # Objects that differ, and whose previous value in Consul the copier does not know, as after an election:
    suspected: list[str]  # kept, because they have bypassed Rostra if `is_copied` still holds
    overwritten: list[str]  # the others
    agents: list[str]  # the nodes that run a Consul agent
    shared: list[str]  # those of the job's `own` that Consul has by now
    own: dict[str, int]  # of a survey: the ACL objects, each with its CreateIndex
    pruned: list[str]  # of a survey: the other objects

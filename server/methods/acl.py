"""The leader's periodic ACL tasks, and the RPC handlers that resolve tokens and explain their permissions.

The leader initializes the ACL system, creates the initial management token and deletes expired tokens. Agents resolve
tokens here to authorize the requests that they serve locally.
"""

import secrets
import uuid
from functools import partial
from pathlib import Path

from rostra.acl.authorizer import Authorizer
from rostra.acl.rules import RESOURCES
from rostra.acl.templates import may_name
from rostra.runtime.concurrency.slices import in_slices, next_slice
from rostra.runtime.observability.log import get
from rostra.runtime.parsing.inputs import read_text
from rostra.server.leader.token_expiry import TokenExpiry
from rostra.server.methods.token_secrets import TokenSecrets
from rostra.server.node.authorizers import TokenAuthorizers
from rostra.server.node.policies import when_compiled
from rostra.server.node.server_node import ServerNode
from rostra.server.rpc.arguments import Peer
from rostra.server.rpc.method import Arguments, acl_read, anyone, handle, method_table
from rostra.server.state.access.acl import MANAGEMENT, BeginAcls, BootstrapAcls, RoleRow, SetToken, TokenRow
from rostra.server.state.engine.lookups import Lookups
from rostra.wire.caller import Caller
from rostra.wire.errors import BadRequest, NotFound
from rostra.wire.methods import NoArguments
from rostra.wire.methods.acl import (
    ACL_EXPLAIN,
    ACL_RESOLVE,
    ACL_TOKEN,
    ACL_WHO_CAN,
    Explanation,
    Grantees,
    OwnToken,
    Permission,
    TokenRules,
    WantedPolicy,
)

log = get("acl")

RESET_FILE = "acl-bootstrap-reset"
#: An agent gets a policy with more rules than this once, and not with each token.
INLINE_RULES_MAX = 64
#: Rows of each kind in the reply of `who_can`.
SHOWN_MAX = 1000


def reset_index(directory: Path) -> int:
    """Return the index in the ACL bootstrap reset file, or 0 if the file is missing or invalid.

    An operator writes this file to allow another ACL bootstrap.
    """
    try:
        return int(read_text(str(directory / RESET_FILE), 1024))
    except ValueError:
        return 0


def _may_explain(can: Authorizer, tables: Lookups, args: Arguments) -> bool:
    """Require acl:read to explain another token's permissions. Explaining the caller's own token needs no
    permission.
    """
    return not args.get("accessor") or can.acl_read()


class Acls:
    """ACL handlers and leader duties. `management` is the configured initial management token's secret, or ""."""

    def __init__(
        self, node: ServerNode, authorizers: TokenAuthorizers, token_secrets: TokenSecrets, management: str = ""
    ) -> None:
        self._node = node
        self._authorizers = authorizers
        self._management = management
        self._expiry = TokenExpiry(node)
        self._token_secrets = token_secrets
        if node.lockout is not None:
            node.lockout.protect_configured_token(self._configured_hash)
        self.table = method_table(
            handle(ACL_RESOLVE, self.resolve_token, anyone),
            handle(ACL_TOKEN, self.own_token, anyone),
            handle(ACL_EXPLAIN, self.explain, _may_explain),
            handle(ACL_WHO_CAN, self.who_can, acl_read),
        )

    async def care(self) -> bool:
        """Initialize ACLs, create the management token, and delete expired tokens. This is a duty of the leader.

        Return whether any token has an expiration time.
        """
        node = self._node
        tables = self._node.store.tables
        state = tables.acl.get("")
        if state is None:
            await node.own_write(BeginAcls(secrets.token_hex(32)), hold_s=2)
            hint = "" if self._management else "rostra acl bootstrap"
            primary = node.followed
            log.info("ACL system initialized", next=f"use the tokens of {primary}" if primary else hint)
            state = tables.acl.rows[""]
        if (configured := self._configured_hash()) and configured not in tables.accessors:
            await self._token_secrets.settle()  # the key comes first, so that this secret is sealed, too
            accessor = str(uuid.uuid4())
            token = {"description": "Initial Management Token", "policies": (MANAGEMENT,)}
            # Bootstrapping also prevents a later `acl bootstrap`.
            is_first = not state.bootstrapped
            command = (
                BootstrapAcls(accessor, self._management)
                if is_first
                else SetToken(accessor, token, secret=self._management)
            )
            await node.own_write(command, hold_s=2)
            log.info("created the token of acl.tokens.initial_management", accessor=accessor)
        await self._expiry.run_once()
        return bool(node.tables.ends)

    def _configured_hash(self) -> str:
        """Return the hash of `acl.tokens.initial_management`, or "" if that setting does not apply.

        A site that has ever replicated ACLs ignores it: its primary may have revoked that token.
        """
        node = self._node
        has_own_acls = not node.followed and not node.tables.hash_keys.rows
        return node.hash_of(self._management) if self._management and has_own_acls else ""

    # -- what agents ask ------------------------------------------------------------------------------------------

    async def resolve_token(self, peer: Peer, args: WantedPolicy, caller: Caller | None) -> TokenRules:
        caller = caller or Caller()
        authorizer = self._authorizers(caller)
        self._authorizers.cache.note_agent(caller.token, peer.key_hash)
        large = [one for one in authorizer.policies if "policy" in args and len(one.grants) > INLINE_RULES_MAX]
        return {
            "who": self._authorizers.who(caller),
            "grants": list(frozenset().union(*(one.grants for one in authorizer.policies if one not in large))),
            "digests": [one.digest for one in large],
            "policy": next((one.encoded for one in large if one.digest == args["policy"]), ""),
            "default_allow": authorizer.default_allow,
            "lists_keys": authorizer.lists_keys,
            "expires_ms": self._authorizers.token(caller).expires_ms,
        }

    async def own_token(self, peer: Peer, args: NoArguments, caller: Caller | None) -> OwnToken:
        row = self._authorizers.token(caller or Caller())
        tables = self._node.store.tables
        found = [tables.policies.get(i) for i in row.policies] + [tables.roles.get(i) for i in row.roles]
        return {"token": tuple(row._replace(hash="")), "names": {one.id: one.name for one in found if one is not None}}

    async def explain(self, peer: Peer, args: Permission, caller: Caller | None) -> Explanation:
        tables = self._node.store.tables
        resource, name, verb = _question(args)
        accessor = str(args.get("accessor", ""))
        row = tables.tokens.get(accessor) if accessor else self._authorizers.token(caller or Caller())
        if row is None:
            raise NotFound(f"no token has the AccessorID {accessor[:64]!r}")
        authorizer = await when_compiled(partial(self._authorizers.authorizer, tables, row))
        policies = self._authorizers.policies.of(tables, row)
        found = ((grant, source) for policy, source in policies for grant in policy.listed)
        winner = authorizer.decides(resource, name)
        return {
            "accessor": row.accessor,
            "allowed": authorizer.may(verb, resource, name),
            "rules": [
                {"rule": grant.rule, "source": source, "decides": grant == winner}
                async for some in in_slices(found)
                for grant, source in some
                if grant == winner or authorizer.matches(grant, resource, name)
            ],
        }

    async def who_can(self, peer: Peer, args: Permission, caller: Caller | None) -> Grantees:
        resource, name, verb = _question(args)
        tables = self._node.store.tables
        found: dict[str, list[list[str]]] = {"tokens": [], "roles": []}
        more = 0
        rows: list[TokenRow | RoleRow]
        rows = await self._node.read(lambda tables: [*tables.tokens.rows.values(), *tables.roles.rows.values()])
        decisions: dict[object, str | None] = {}  # by the parts of a row that can affect the decision
        async for some in in_slices(rows):
            for row in some:
                kind = "tokens" if isinstance(row, TokenRow) else "roles"
                identities = [(template, may_name(of, name) and of, sites) for template, of, sites in row.identities]
                key = row.policies, row.roles if isinstance(row, TokenRow) else (), *identities
                is_shown = len(found[kind]) < SHOWN_MAX
                if key not in decisions or (is_shown and decisions[key]):  # a source names the row's own identity
                    await next_slice()
                    decisions[key] = await when_compiled(partial(self._allowed_by, tables, row, resource, name, verb))
                if (source := decisions[key]) and is_shown:
                    shown = (row.accessor, row.description) if isinstance(row, TokenRow) else (row.id, row.name)
                    found[kind].append([*shown, source])
                elif source:
                    more += 1
        return {"tokens": found["tokens"], "roles": found["roles"], "more": more}

    def _allowed_by(self, tables: Lookups, row: TokenRow | RoleRow, resource: str, name: str, verb: str) -> str | None:
        """Return the source of the rule that gives a token or role the permission, or None. Raises Compiling."""
        authorizer = self._authorizers.authorizer(tables, row)
        if not authorizer.may(verb, resource, name):
            return None
        winner = authorizer.decides(resource, name)
        policies = self._authorizers.policies.of(tables, row)
        return next((source for policy, source in policies if winner in policy.grants), "the default policy")


def _question(args: Arguments) -> tuple[str, str, str]:
    """Validate and return a permission's (resource, name, verb). Raises BadRequest."""
    resource, name, verb = (str(args.get(word, "")) for word in ("resource", "name", "verb"))
    if resource not in RESOURCES or verb not in ("read", "list", "write"):
        choices = f"the resources are {', '.join(RESOURCES)}, and the verbs are read, list and write"
        raise BadRequest(f"{resource}:{verb}: {choices}" if resource or verb else f"Missing permission: {choices}")
    return resource, name, verb

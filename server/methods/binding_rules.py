"""Evaluates the binding rules of an auth method for one login.

A claim is *unknown* if the identity provider failed to deliver it. A rule is *undecided* if its result depends on such
a claim. It is skipped only if that gives the token no permission which the rule would have taken away.
"""

from collections.abc import Iterable, Sequence
from functools import partial

from msgspec import Struct

from rostra.acl.auth_method import BadMethod, MappedClaims, bound_name, is_name
from rostra.acl.policy_authorizer import PolicyAuthorizer
from rostra.runtime.concurrency.slices import each_in_slices
from rostra.runtime.parsing.filter import ByName, Fields, Kind, Paths, compiled
from rostra.server.node.authorizers import TokenAuthorizers
from rostra.server.node.policies import when_compiled
from rostra.server.node.server_node import ServerNode
from rostra.server.state.access.acl import Identity, TokenRow
from rostra.server.state.access.auth_method import BindingRow, MethodRow
from rostra.server.state.engine.lookups import Lookups
from rostra.server.state.tables import Tables
from rostra.wire.errors import Denied, RostraError

#: The fields that the selectors of binding rules can use.
SELECTED = Fields(value=ByName(Kind.TEXT), list=ByName(Kind.TEXTS))


class BindingRules(Struct, frozen=True):
    """The rules of `method`, applied to a user's `claims`. `variables` has the values that bind names may use."""

    node: ServerNode
    authorizers: TokenAuthorizers
    method: MethodRow
    claims: MappedClaims
    variables: dict[str, str]
    unknown: Paths

    def evaluate(self, tables: Tables) -> tuple[TokenRow, list[BindingRow]]:
        """Return a token with the links of all matching rules, and the undecided rules. Raises Denied."""
        matching = []
        undecided = []
        for binding_id in tables.bindings_of_method.get(self.method.name, ()):
            row = tables.bindings.rows[binding_id]
            matches = self._matches(row.selector)
            if matches and self._can_interpolate(row.bind_name, *(row.variables or {}).values()):
                matching.append(row)
            elif matches is not False:
                undecided.append(row)
        return self._token(tables, matching), undecided

    async def may_restrict(self, rule: BindingRow, token: TokenRow) -> bool:
        """Return whether an undecided rule could take a permission away from `token`. Raises Denied."""
        if rule.bind_type not in ("service", "node") and not self._can_interpolate(rule.bind_name):
            return True  # it could name any policy
        skipped = await self.node.read(lambda tables: self._token(tables, [rule]))
        tables = self.node.tables
        if self.method.locality == "global" and _varies_by_datacenter(tables, (token, skipped)):
            return True
        granted = await when_compiled(partial(self.authorizers.authorizer, tables, token))
        added = await when_compiled(partial(self.authorizers.authorizer, tables, skipped))
        both = PolicyAuthorizer((), granted.default_allow, policies=granted.policies + added.policies)
        async for grant in each_in_slices(added.grants):
            name = grant.name + "\0" if grant.is_prefix else grant.name  # a name that has no more specific rule
            for verb in ("read", "list", "write"):
                if granted.may(verb, grant.resource, name) and not both.may(verb, grant.resource, name):
                    return True
        return False

    def _matches(self, selector: str) -> bool | None:
        """Return whether a selector matches, or None if that depends on unknown claims."""
        if not selector or self._is_true(selector):
            return True
        return None if self.unknown and not self._is_true(f"not ({selector})") else False

    def _is_true(self, selector: str) -> bool:
        try:
            return compiled(selector, SELECTED, self.unknown)(self.claims)
        except RostraError:
            return False

    def _can_interpolate(self, *texts: str) -> bool:
        """Return False if one of the texts uses an unknown claim."""
        known = {name: value for name, value in self.variables.items() if ("value", name) not in self.unknown}
        try:
            for text in texts if self.unknown else ():
                bound_name(text, known)
        except BadMethod:
            return False
        return True

    def _token(self, tables: Tables, rules: Iterable[BindingRow]) -> TokenRow:
        """Return a token with the policies, roles and identities of `rules`. Missing roles and policies are skipped."""
        variables = self.variables | {name: "unknown" for kind, name in self.unknown if kind == "value"}
        policies: dict[str, None] = {}
        roles: dict[str, None] = {}
        identities: dict[Identity, None] = {}
        for row in rules:
            name = _bound(row, row.bind_name, variables)
            if row.bind_type == "policy" and name in tables.policy_ids:
                policies[tables.policy_ids[name]] = None
            elif row.bind_type == "role" and name in tables.role_ids:
                roles[tables.role_ids[name]] = None
            elif row.bind_type == "service":
                identities["service", name, ()] = None
            elif row.bind_type == "node":
                identities["node", name, (self.node.datacenter,)] = None
            elif row.bind_type == "templated-policy":
                of = (row.variables or {}).get("Name", "")
                identities[name, bound_name(of, variables).lower(), ()] = None
        return TokenRow("", policies=tuple(policies), roles=tuple(roles), identities=tuple(identities))


def _varies_by_datacenter(tables: Lookups, tokens: Sequence[TokenRow]) -> bool:
    """Return whether one of the tokens has a policy that applies only in some datacenters."""
    roles = (tables.roles.get(role) for token in tokens for role in token.roles)
    links = [token.policies for token in tokens] + [role.policies for role in roles if role]
    return any(policy.datacenters for ids in links for policy in map(tables.policies.get, ids) if policy)


def _bound(row: BindingRow, text: str, values: dict[str, str]) -> str:
    try:
        name = bound_name(text, values)
    except BadMethod as e:
        raise Denied(f"cannot compute the bind name of binding rule {row.id}: {e}") from None
    if row.bind_type in ("service", "node"):
        name = name.lower()
    if not is_name(row.bind_type, name):
        raise Denied(f'computed "{row.bind_type}" bind name for bind target is invalid: "{name[:64]}"')
    return name

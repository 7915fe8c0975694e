"""Fetches the rules of ACL tokens. A large policy is transferred and compiled once, however many tokens have it."""

import asyncio
import time
from weakref import WeakValueDictionary

from rostra.acl.compiled_policy import CompiledPolicy, digest_of
from rostra.acl.policy_authorizer import PolicyAuthorizer
from rostra.acl.rules import Grant
from rostra.agent.cluster.interface import Servers
from rostra.runtime.concurrency.essential_threads import in_essential_thread
from rostra.wire.caller import Caller
from rostra.wire.errors import NoLeader
from rostra.wire.methods.acl import ACL_RESOLVE, TokenRules

#: The time limit for fetching all large policies of a token.
POLICIES_S = 10.0

#: The policies that an authorizer of this process still uses, by their digests.
_in_use: WeakValueDictionary[str, CompiledPolicy] = WeakValueDictionary()


def authorizer_of(rules: TokenRules, *policies: CompiledPolicy) -> PolicyAuthorizer:
    grants = [Grant(*grant) for grant in rules["grants"]]
    return PolicyAuthorizer(grants, rules["default_allow"], rules["lists_keys"], policies=policies)


class TokenResolver:
    """Resolves tokens. Each request to a server may take `timeout_s`.

    With `denies_by_default`, a token gets only what its rules grant, even if the servers allow by default.
    """

    def __init__(self, timeout_s: float, *, denies_by_default: bool = False) -> None:
        self._timeout_s = timeout_s
        self._denies_by_default = denies_by_default
        self._fetching = asyncio.Lock()

    async def resolve(self, servers: Servers, token: str) -> tuple[PolicyAuthorizer, TokenRules]:
        """Return the token's authorizer, and the server's reply. Raises RostraError."""
        rules = await self._ask(servers, token, "")
        deadline = time.monotonic() + POLICIES_S
        held: list[CompiledPolicy] = []  # keeps them in `_in_use`
        while True:
            policies = {digest: _in_use.get(digest) for digest in rules.get("digests", ())}
            missing = next((digest for digest, policy in policies.items() if policy is None), None)
            if missing is None:
                return authorizer_of(rules, *filter(None, policies.values())), rules
            async with self._fetching:
                if missing in _in_use:
                    continue
                if time.monotonic() > deadline:
                    raise NoLeader(
                        f"the token's ACL policies did not arrive within {POLICIES_S:g} s: retry the request"
                    )
                rules = await self._ask(servers, token, missing)
                if encoded := rules.get("policy"):  # otherwise the policy has changed meanwhile
                    held.append(await in_essential_thread(CompiledPolicy.decode, encoded))
                    _in_use[digest_of(encoded)] = held[-1]

    async def _ask(self, servers: Servers, token: str, digest: str) -> TokenRules:
        rules = await servers.call(ACL_RESOLVE, {"policy": digest}, caller=Caller(token), timeout_s=self._timeout_s)
        if self._denies_by_default:
            rules["default_allow"] = False
        return rules

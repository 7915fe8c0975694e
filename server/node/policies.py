"""Compiles each stored ACL policy once, when a token first needs it.

Parsing takes about a millisecond per KiB, so large policies are compiled in a thread. Meanwhile, resolving a token that
has one raises `Compiling`. Writes are then retried as on any NoLeader; other requests wait with `when_compiled`.
"""

import asyncio
from collections.abc import Callable, Iterator
from functools import lru_cache, partial

from rostra.acl.compiled_policy import CompiledPolicy
from rostra.acl.rules import Grant, read_rules
from rostra.acl.templates import grants_of
from rostra.runtime.concurrency.side_threads import SideThreads
from rostra.runtime.concurrency.tasks import shield
from rostra.runtime.parsing.hcl import SyntaxProblem, parse_entries
from rostra.server.state.access.acl import Identity, PolicyRow, RoleRow, TokenRow
from rostra.server.state.engine.lookups import Lookups
from rostra.server.state.store import StoreLookups
from rostra.wire.errors import NoLeader
from rostra.wire.reasons import Reason

#: The length of the rules that are compiled on the event loop for one token.
INLINE_CHARS_MAX = 8 << 10
#: Replaced and deleted policies are dropped whenever the cache has doubled, and has grown by this many characters.
SWEEP_CHARS_MIN = 1 << 20


class Compiling(NoLeader):
    """A token cannot be resolved until `done`."""

    def __init__(self, done: asyncio.Future[object]) -> None:
        super().__init__("This server is still compiling a large ACL policy: retry the request", Reason.OVERLOADED)
        self.done = done


async def when_compiled[T](attempt: Callable[[], T]) -> T:
    """Return `attempt()`, and repeat the call after each compilation that it has to wait for."""
    while True:
        try:
            return attempt()
        except Compiling as compiling:
            done = compiling.done
        await shield(done)


class CompiledPolicies:
    """The compiled policies of one server, by their text. `store()` returns the current state."""

    def __init__(self, store: Callable[[], StoreLookups], datacenter: str) -> None:
        self._store = store
        self._datacenter = datacenter
        self._compiled: dict[str, CompiledPolicy] = {}
        self._chars_until_sweep = SWEEP_CHARS_MIN
        self._compiling: dict[str, asyncio.Future[object]] = {}
        self._thread = SideThreads(1, "ACL policies")

    def of(self, tables: Lookups, row: TokenRow | RoleRow) -> list[tuple[CompiledPolicy, str]]:
        """Return the policies and identities of a token or role that apply in this datacenter. Raises Compiling.

        Each comes with its source, such as `policy web`, `role ops, policy web` or `service identity web`.
        """
        links = list(self._links(tables, row))
        texts = {link.rules: self._compiled.get(link.rules) for link, _ in links if isinstance(link, PolicyRow)}
        missing = [text for text, policy in texts.items() if policy is None]
        if sum(map(len, missing)) > INLINE_CHARS_MAX:
            started = [self._start(text) for text in missing]
            raise Compiling(started[-1])
        policies = {text: policy or self._keep(text, _compile(text)) for text, policy in texts.items()}
        return [
            (policies[link.rules] if isinstance(link, PolicyRow) else _of_identity(link[0], link[1]), source)
            for link, source in links
        ]

    def _links(
        self, tables: Lookups, row: TokenRow | RoleRow, via: str = ""
    ) -> Iterator[tuple[PolicyRow | Identity, str]]:
        for policy_id in row.policies:
            policy = tables.policies.get(policy_id)
            if policy is not None and (not policy.datacenters or self._datacenter in policy.datacenters):
                yield policy, f"{via}policy {policy.name}"
        for identity in row.identities:
            template, name, datacenters = identity
            if not datacenters or self._datacenter in datacenters:
                yield identity, f"{via}{template}{' identity' if '/' not in template else ''} {name}".rstrip()
        for role_id in row.roles if isinstance(row, TokenRow) else ():
            role = tables.roles.get(role_id)
            if role is not None:
                yield from self._links(tables, role, f"role {role.name}, ")

    def _start(self, text: str) -> asyncio.Future[object]:
        if text not in self._compiling:
            task = asyncio.create_task(self._compile_in_thread(text), name="compile an ACL policy")
            task.add_done_callback(partial(self._compiling.pop, text))
            self._compiling[text] = task
        return self._compiling[text]

    async def _compile_in_thread(self, text: str) -> object:
        try:
            policy = await self._thread.run(_compile, text)
        except OSError:  # no thread can be started, and a pause is better than a token that never works
            policy = _compile(text)
        return self._keep(text, policy)

    def _keep(self, text: str, policy: CompiledPolicy) -> CompiledPolicy:
        if self._chars_until_sweep < 0:
            stored = self._store().try_read(lambda tables: {row.rules for row in tables.policies.rows.values()})
            if stored is not None:  # else the next call sweeps
                self._compiled = {rules: kept for rules, kept in self._compiled.items() if rules in stored}
                self._chars_until_sweep = max(SWEEP_CHARS_MIN, sum(map(len, self._compiled)))
        self._chars_until_sweep -= len(text)
        return self._compiled.setdefault(text, policy)


def grants_in(rules: str) -> tuple[Grant, ...]:
    """Return what a stored policy grants. Its syntax was checked when it was written."""
    try:
        return read_rules(parse_entries(rules, is_stored=True).entries, is_stored=True).grants
    except SyntaxProblem:
        return ()


def _compile(rules: str) -> CompiledPolicy:
    return CompiledPolicy(grants_in(rules))


@lru_cache(maxsize=4096)
def _of_identity(template: str, name: str) -> CompiledPolicy:
    return CompiledPolicy(grants_of(template, name))

"""The fence: a change of Consul's ACL policies that forbids writing keys there."""

import asyncio
from functools import partial
from typing import NamedTuple

from rostra.mesh.fields import Json
from rostra.runtime.concurrency.tasks import Tasks, shield
from rostra.runtime.migration.policy_fence import fenced, unfenced
from rostra.server.migration.consul import Consul, Unavailable, for_each

_BUILT_IN = "00000000-0000-0000-0000-00000000000"


class _Policy(NamedTuple):
    shown: Json
    fenced: str
    original: str


class Fence:
    """Applies and lifts the fence on Consul's ACL policies. Both are idempotent, so any leader can finish them."""

    def __init__(self, consul: Consul) -> None:
        self._consul = consul
        self._policies: dict[str, _Policy] = {}
        self._in_flight: set[asyncio.Task[Unavailable | None]] = set()
        self._tasks = Tasks("migration")

    async def set(self, *, is_fenced: bool) -> None:
        """Rewrite the policies that are not yet as wanted. Raises Unavailable."""
        if self._in_flight:  # of a cancelled call, which must not overtake this one
            await asyncio.wait(self._in_flight)
        reply = await self._consul.request("GET", "acl/policies?consistent", accepts=(401,))
        listed = [one for one in (reply.json() if reply.status == 200 else ()) if not one["ID"].startswith(_BUILT_IN)]
        self._policies = {
            one["ID"]: known
            for one in listed
            if (known := self._policies.get(one["ID"])) and known.shown["ModifyIndex"] == one["ModifyIndex"]
        }
        await for_each((one["ID"] for one in listed), partial(self._set_one, is_fenced=is_fenced))

    async def _set_one(self, policy_id: str, *, is_fenced: bool) -> None:
        if policy_id not in self._policies:
            shown = await self._consul.get(f"acl/policy/{policy_id}?consistent")
            try:
                self._policies[policy_id] = _Policy(shown, fenced(shown["Rules"]), unfenced(shown["Rules"]))
            except ValueError as error:
                if is_fenced:
                    raise Unavailable(f"cannot read the rules of Consul's policy {shown['Name']}: {error}") from None
                return
        policy = self._policies[policy_id]
        rules = policy.fenced if is_fenced else policy.original
        if rules != policy.shown["Rules"]:
            writing = self._tasks.start("change a policy", self._write(policy, rules))
            self._in_flight.add(writing)
            writing.add_done_callback(self._in_flight.discard)
            if failure := await shield(writing):
                raise failure

    async def _write(self, policy: _Policy, rules: str) -> Unavailable | None:
        body = {name: policy.shown.get(name) for name in ("ID", "Name", "Description", "Datacenters")}
        try:
            shown = await self._consul.put(f"acl/policy/{body['ID']}", body | {"Rules": rules})
        except Unavailable as error:
            return error
        self._policies[shown["ID"]] = policy._replace(shown=shown)
        return None

"""Give an Envoy a fallback for each resource that it has rejected, and describe what is not in effect."""

import asyncio
import math
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import cache

from rostra.agent.proxies.envoy.previous_versions import PreviousVersions
from rostra.agent.proxies.xds import tls
from rostra.agent.proxies.xds.fallback_search import Search
from rostra.agent.proxies.xds.rejected_parts import RejectedPart
from rostra.agent.proxies.xds.session import AGAIN_MAX_S, Encoded, Session, Update
from rostra.agent.proxies.xds.shapes import ROUTES, Compiled, Key
from rostra.mesh.fields import Json
from rostra.runtime.concurrency.essential_threads import in_essential_thread
from rostra.runtime.tls.enrolment_ca import expired_certificate

#: The losses of a resource whose rejected parts are unknown.
EVERYTHING = "everything"
_SOME_TRAFFIC = "some traffic"
_THE_CHANGE = "the change"


@dataclass
class _Progress:
    """The state of a search. `trial` is the version to send next, or that was sent with `nonce`."""

    search: Search
    #: The last search's result, which is reported until this one has its own.
    parts: list[RejectedPart]
    #: The other resources that enforce the same rules.
    backups: list[Key]
    trial: Encoded | None = None
    nonce: str = ""
    is_done: bool = False
    #: The version that Envoy had at the end, and when to search again nevertheless.
    outcome: Encoded | None = None
    again_at: float = math.inf


class Rejections:
    """The searches for fallbacks on one ADS stream."""

    def __init__(self, session: Session, previous: PreviousVersions) -> None:
        self._session = session
        self._previous = previous
        self._progress: dict[Key, _Progress] = {}

    @property
    def is_settled(self) -> bool:
        """True if Envoy has responded to every update, and each rejected resource has a fallback or can have none."""
        return self._session.is_idle and all(map(self._is_concluded, self._session.refused))

    async def advance(
        self, compiled_with: Callable[[Key], Compiled | None], send: Callable[[Update], Awaitable[None]]
    ) -> bool:
        """Take one step of each search. Return True if another step is due without a response from Envoy.

        A fallback is sent one call after it was built. Meanwhile, the caller can replace a rejected version of a file.
        """
        session = self._session
        await self._previous.load()
        self._progress = {key: one for key, one in self._progress.items() if key in session.refused}
        is_due = False
        for key in list(session.refused):
            if self._needs_search(key):
                self._begin(key, compiled_with(key))
            if self._is_current(key) and not self._progress[key].is_done:
                is_due |= await self._step(key, self._progress[key], send)
        self._previous.note_rejected(session.refused)
        for key in [*self._previous.versions]:
            is_unwanted = session.wanted(key) is None and not key[1].startswith(session.unknown)
            if is_unwanted or (session.answer_to(key) == "" and self._previous.has_expired(key)):
                del self._previous.versions[key]
        self._previous.save()
        return is_due

    def parts_of(self, key: Key) -> list[RejectedPart]:
        """Return the rejected parts of a resource, if its fallback replaces only those."""
        return self._progress[key].parts if key in self._progress else []

    def probed_parts(self, key: Key) -> list[RejectedPart] | None:
        """Return the parts of the desired version that Envoy rejects, or None while it is being probed."""
        return self._progress[key].search.parts if self._is_current(key) else None

    def refuses_traffic(self, key: Key) -> bool:
        if parts := self.parts_of(key):
            return any(part.refuses for part in parts)
        active = self._session.active(key)
        return active.is_fallback if active else key[0] == ROUTES

    def losses(self, key: Key) -> set[str]:
        """Return what Envoy lacks of a resource, for a comparison with another Envoy."""
        active = self._session.active(key)
        if active is None:
            return {EVERYTHING}
        if key not in self._session.refused:
            return set()
        if parts := self.parts_of(key):
            return {part.name for part in parts}
        return {_THE_CHANGE, _SOME_TRAFFIC} if active.is_fallback else {_THE_CHANGE}

    def _is_current(self, key: Key) -> bool:
        """Return whether a search for the desired version of a resource has begun."""
        wanted = self._session.wanted(key)
        progress = self._progress.get(key)
        return bool(wanted and progress and progress.search.rejected.version == wanted.version)

    def _needs_search(self, key: Key) -> bool:
        if not self._session.answer_to(key):
            return False
        if not self._is_current(key):
            return True
        progress = self._progress[key]
        is_due = asyncio.get_running_loop().time() > progress.again_at
        return progress.is_done and (is_due or not self._is_concluded(key))

    def _is_concluded(self, key: Key) -> bool:
        """Return whether the search for the desired version has ended, and Envoy still has what it had then."""
        if not self._is_current(key):
            return False
        progress = self._progress[key]
        if progress.search.is_backed_up != self._are_in_effect(progress.backups):
            return False
        return progress.is_done and progress.outcome is self._session.active(key)

    def _are_in_effect(self, backups: list[Key]) -> bool:
        return bool(backups) and self._session.refused.keys().isdisjoint(backups)

    def _begin(self, key: Key, compiled: Compiled | None) -> None:
        session = self._session
        if accepted := session.accepted(key):
            self._previous.versions[key] = accepted
        if (rejected := session.wanted(key)) is None:
            return
        search = Search(key, rejected, session.active(key), self._previous.versions.get(key))
        if compiled:
            search.origins = compiled.origins.get(key, [])
        if compiled and key in compiled.replaceable:
            search.placeholder = _placeholder_certificate() | {"name": key[1]}
        if last := self._progress.get(key):
            search.accepted_parts = last.search.accepted_parts
        backups = compiled.also_enforcing(key) if compiled else []
        search.is_backed_up = self._are_in_effect(backups)
        self._progress[key] = _Progress(search, self.parts_of(key), backups)

    async def _step(self, key: Key, progress: _Progress, send: Callable[[Update], Awaitable[None]]) -> bool:
        session = self._session
        now = asyncio.get_running_loop().time()
        rejection = session.trial_answer(key, progress.nonce)
        if progress.trial and rejection is None:
            if session.sent_as(progress.nonce) is None:  # on a state-of-the-world stream, Envoy may skip a response
                update = session.try_out(key, progress.trial, now)
                progress.nonce = update.nonce
                await send(update)
            return False
        search = progress.search
        progress.trial = await in_essential_thread(search.next, rejection or "")
        progress.nonce = ""
        if progress.trial is None:
            progress.is_done = True
            progress.parts = (search.parts or []) if search.is_repaired else []
            progress.outcome = session.active(key)
            progress.again_at = now + AGAIN_MAX_S if search.has_failed else math.inf
        return True


@cache
def _placeholder_certificate() -> Json:
    """Return the body of a secret with a certificate that no client trusts, to stand in for a rejected one.

    Envoy keeps a certificate that it has rejected. It then cannot build the TLS context of a filter chain that lists
    it, and refuses the connections for all other certificates too.
    """
    cert_pem, key_pem = expired_certificate("rejected-certificate.invalid", has_dns_name=True)
    return tls.certificate("inline_string", cert_pem, key_pem)

"""Find the narrowest fallback for one version of a resource that Envoy has rejected. No I/O.

Only Envoy knows what it accepts, so a search is a dialogue: `Search.next` returns a version to send, and gets Envoy's
response to the one before. Encoding takes milliseconds, so call it in a worker thread.
"""

from collections.abc import Generator, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from hashlib import blake2b

from rostra.agent.proxies.xds import fallbacks, protos, rejected_parts
from rostra.agent.proxies.xds.rejected_parts import RejectedPart, Repair
from rostra.agent.proxies.xds.session import Encoded
from rostra.agent.proxies.xds.shapes import SECRETS, Key, Origin
from rostra.mesh.fields import Json

#: Yields the versions to send, and receives why Envoy has rejected each, or "".
_Dialogue = Generator[Encoded, str]


@dataclass(eq=False)
class Search:
    """The search for a fallback of `rejected`.

    `active` is the version that Envoy has, and `previous` the last desired version that it accepted. `placeholder`
    serves if there is neither. `accepted_parts` has the digests of parts that need no probe. With `is_backed_up`,
    another resource enforces the same rules, so the previous version may serve although they have changed.
    """

    key: Key
    rejected: Encoded
    active: Encoded | None
    previous: Encoded | None
    placeholder: Json | None = None
    origins: list[list[Origin]] = field(default_factory=list)
    accepted_parts: frozenset[bytes] = frozenset()
    is_backed_up: bool = False
    #: The result of the probes; None until they have ended.
    parts: list[RejectedPart] | None = None
    #: True once Envoy has the fallback in which only `parts` are replaced.
    is_repaired: bool = False
    #: True if Envoy has rejected every fallback.
    has_failed: bool = False

    def __post_init__(self) -> None:
        self._dialogue = self._run()
        self._has_begun = False
        self._verdicts: dict[bytes, str] = {}
        self._end_of_probe = ""

    def next(self, rejection: str) -> Encoded | None:
        """Take Envoy's response to the last result, and return the next version to send, or None at the end."""
        try:
            return self._dialogue.send(rejection) if self._has_begun else next(self._dialogue)
        except StopIteration:
            return None
        finally:
            self._has_begun = True

    def _run(self) -> _Dialogue:
        if self.previous:
            self.previous = self.previous._replace(body=fallbacks.marked_like(self.previous.body, self.rejected.body))
        repaired = None
        if rejected_parts.has_parts(self.key):
            repaired = yield from self._repair()
        else:
            self.parts = []
        if repaired:
            self.is_repaired = self._has(repaired) or not (yield repaired)
        if self.is_repaired:
            return
        for fallback in self._whole_fallbacks():
            self.has_failed = not self._has(fallback) and bool((yield fallback))
            if not self.has_failed:
                return

    def _has(self, version: Encoded) -> bool:
        return self.active is not None and self.active.version == version.version

    def _repair(self) -> Generator[Encoded, str, Encoded | None]:
        """Probe the parts, and return the fallback in which the rejected ones are replaced.

        Each pass takes the parts without a verdict for accepted. The next one looks inside those that were rejected.
        """
        unknown: dict[bytes, Json] = {}

        def judge(part: Json) -> str:
            digest = blake2b(repr(part).encode(), digest_size=16).digest()
            if digest in self.accepted_parts:
                self._verdicts[digest] = ""
            if digest not in self._verdicts:
                unknown[digest] = part
            return self._verdicts.get(digest, "")

        self._end_of_probe = yield self._probe({})
        previous = self.previous.body if self.previous else {}
        while True:
            repair = Repair(self.key[0], self.rejected.body, previous, judge, self.origins)
            if not unknown:
                break
            yield from self._bisect(dict(unknown))
            unknown.clear()
        self.accepted_parts = frozenset(digest for digest, reason in self._verdicts.items() if not reason)
        self.parts = [*{part.name: part for part in sorted(repair.rejected, key=lambda one: one.refuses)}.values()]
        return self._fallback(repair.body) if self.parts else None

    def _bisect(self, parts: dict[bytes, Json]) -> _Dialogue:
        try:
            reason = yield self._probe(parts)
        except ValueError as error:  # it has a field that Envoy's API lacks
            reason = str(error)
        if reason == self._end_of_probe:
            self._verdicts |= dict.fromkeys(parts, "")
        elif len(parts) == 1:
            self._verdicts |= dict.fromkeys(parts, reason)
        else:
            items = list(parts.items())
            yield from self._bisect(dict(items[: len(items) // 2]))
            yield from self._bisect(dict(items[len(items) // 2 :]))

    def _probe(self, parts: dict[bytes, Json]) -> Encoded:
        return protos.encode(self.key[0], rejected_parts.probe(self.key, parts.values()) or {})

    def _whole_fallbacks(self) -> Iterator[Encoded]:
        kind = self.key[0]
        previous = self.previous
        active = self.active
        if active and active.protections == self.rejected.protections and kind != SECRETS:
            return
        if previous and (previous.protections == self.rejected.protections or self.is_backed_up):
            with suppress(ValueError):  # another release has stored it
                yield protos.encode(kind, previous.body)._replace(version=previous.version)
        elif self.placeholder and (active is None or active.is_fallback):
            yield from filter(None, [self._fallback(self.placeholder)])
        elif (previous or active) and (kind != SECRETS or (self.rejected.protections and not self.is_backed_up)):
            bodies = fallbacks.closing(kind, self.rejected.body, previous.body if previous else {})
            yield from filter(None, map(self._fallback, bodies))

    def _fallback(self, body: Json) -> Encoded | None:
        with suppress(ValueError):  # an escape hatch may lack even a valid address
            return protos.encode(self.key[0], body).protecting(self.rejected.protections).as_fallback()
        return None

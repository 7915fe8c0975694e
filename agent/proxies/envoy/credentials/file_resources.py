"""Keep the xDS resources of one proxy current with the files and remote key sets that they name.

See `file_watches.py` and `key_watches.py`.
"""

import os
from collections.abc import Callable, Iterator, Mapping
from copy import deepcopy
from dataclasses import dataclass, field
from typing import NamedTuple

from rostra.agent.proxies.envoy.credentials.file_watches import (
    CA,
    JWKS,
    PAIR,
    FileWatch,
    FileWatches,
    Source,
    Version,
    expiry,
)
from rostra.agent.proxies.envoy.credentials.key_watches import KeyWatch
from rostra.agent.proxies.xds import fallbacks, protos
from rostra.agent.proxies.xds.filters import jwt_keys
from rostra.agent.proxies.xds.rejected_parts import RejectedPart, provider_label
from rostra.agent.proxies.xds.session import Encoded, Session
from rostra.agent.proxies.xds.shapes import EXTENSIONS, JWT_SUFFIX, SECRETS, Key
from rostra.mesh.fields import Json
from rostra.runtime.concurrency.essential_threads import in_essential_thread
from rostra.wire.conventions.refused_traffic import Problem


class _Reference(NamedTuple):
    """The `DataSource` messages that name the files of one source. `part` is the name of a `RejectedPart`."""

    kind: str
    data_sources: list[Json]
    part: str = ""


@dataclass
class _Resource:
    """A compiled resource. `watches` and `sent` have an item for each result of `_references`."""

    body: Json
    watches: list[FileWatch]
    sent: list[Version] | None = None
    is_accepted: bool = False  # with any version of its files
    #: Both by jwt-provider.
    key_watches: dict[str, KeyWatch] = field(default_factory=dict)
    sent_keys: dict[str, str | None] = field(default_factory=dict)

    def versions(self, key: Key, keys: Mapping[str, str | None]) -> list[Version]:
        found = [watch.version for watch in self.watches]
        if any(keys.get(name) is None for name, _ in jwt_keys.remote_providers(key, self.body)):
            return found  # a filter that is sent again discards the keys that it has fetched
        return [
            one if one.texts else one._replace(stamp=f"{one.stamp}.{watch.rereads}")
            for one, watch in zip(found, self.watches)
        ]


class FileResources:
    """The resources of one proxy that name files, and its inline certificates, whose expiry is reported too."""

    def __init__(self, watches: FileWatches, wake: Callable[[], None], *, by_hand: bool) -> None:
        self._watches = watches
        self._wake = wake
        self._by_hand = by_hand
        self._resources: dict[Key, _Resource] = {}
        #: By secret name: when the certificate that Envoy last accepted expires, or 0 if that is unknown.
        self.expiries: dict[str, float] = {}

    def __contains__(self, key: Key) -> bool:
        return key in self._resources

    def follow(self, resources: Mapping[Key, Json]) -> None:
        """Watch the files that these resources name, and no others."""
        before, self._resources = self._resources, {}
        for key, body in resources.items():
            has_remote_keys = bool(jwt_keys.remote_providers(key, body))
            if key in before and before[key].body == body:
                self._resources[key] = before[key]
            elif (references := _references(key, body)) or _is_inline_certificate(key) or has_remote_keys:
                self._resources[key] = _Resource(body, [self._watch(one.kind, one.data_sources) for one in references])
            if has_remote_keys and not self._by_hand:
                self._follow_keys(key, resources, before.get(key))
        for watch in _watches_of(before):
            watch.users.discard(self._changed)
        for watch in _watches_of(self._resources):
            watch.users.add(self._changed)
        self.expiries = {name: at for name, at in self.expiries.items() if (SECRETS, name) in self}

    async def changes(self) -> dict[Key, Encoded | None]:
        """Encode the resources that have changed, or whose files have. New files delay this by at most `READ_S`."""
        found: dict[Key, Encoded | None] = {}
        for watch in _watches_of(self._resources):
            await watch.is_ready.wait()
        for key, resource in self._resources.items():
            keys = {name: watch.keys for name, watch in resource.key_watches.items()}
            if (versions := resource.versions(key, keys)) != resource.sent or keys != resource.sent_keys:
                resource.sent = versions
                resource.sent_keys = keys
                found[key] = await in_essential_thread(_encode, key, resource.body, versions, keys)
        return found

    def note_answers(self, session: Session, probed_parts: Callable[[Key], list[RejectedPart] | None]) -> None:
        """Record which of the last `changes` Envoy has accepted or rejected. See `Rejections.probed_parts`."""
        for key, resource in self._resources.items():
            if resource.sent is None or (rejection := session.answer_to(key)) is None:
                continue
            if (parts := probed_parts(key) if rejection else []) is None:
                continue
            # One bad provider must not hold back the keys of the others.
            reasons = {part.name: part.reason for part in parts}
            otherwise = "" if parts else rejection
            for name, key_watch in resource.key_watches.items():
                key_watch.answered(resource.sent_keys.get(name), reasons.get(f"jwt-provider/{name}", otherwise))
            for reference, watch, version in zip(_references(key, resource.body), resource.watches, resource.sent):
                watch.answered(version, reasons.get(reference.part, otherwise))
            if rejection:
                continue
            if resource.sent:
                self.expiries[key[1]] = resource.sent[0].expires
            elif not resource.is_accepted and _is_inline_certificate(key):
                chain = resource.body["tls_certificate"]["certificate_chain"]
                self.expiries[key[1]] = expiry(chain["inline_string"].encode())
            resource.is_accepted = True

    def is_in_effect(self, key: Key) -> bool:
        """Return whether Envoy has this resource, although perhaps with a previous version of its files."""
        return key in self and self._resources[key].is_accepted

    def problems(self) -> list[str]:
        return sorted({watch.problem for one in self._resources.values() for watch in one.watches} - {""})

    def key_problems(self) -> dict[str, Problem | None]:
        """Return, by jwt-provider, why its keys cannot be fetched, or None."""
        return {name: watch.problem for one in self._resources.values() for name, watch in one.key_watches.items()}

    def _follow_keys(self, key: Key, resources: Mapping[Key, Json], previous: _Resource | None) -> None:
        """Watch the remote key sets of a JWT filter. Editing a provider causes a fetch."""
        providers = dict(jwt_keys.remote_providers(key, resources[key]))
        before = dict(jwt_keys.remote_providers(key, previous.body)) if previous else {}
        watches = {}
        for source, settings in jwt_keys.remote_sources(key, resources).items():
            watch = watches[source.provider] = self._watches.keys.watch(source)
            watch.configure(settings, self._watch(CA, [{"filename": source.ca_file}]).text if source.ca_file else None)
            if before.get(source.provider) not in (None, providers[source.provider]):
                watch.refetch()
        self._resources[key].key_watches = watches

    def _watch(self, kind: str, data_sources: list[Json]) -> FileWatch:
        paths = tuple(one["filename"] for one in data_sources)
        return self._watches.watch(Source(kind, paths, not self._by_hand and all(map(os.path.isabs, paths))))

    def _changed(self) -> None:
        """Wake the stream. Its proxies share `_wake`, so that cannot identify a watch's user."""
        self._wake()


def _watches_of(resources: Mapping[Key, _Resource]) -> Iterator[FileWatch | KeyWatch]:
    for one in resources.values():
        yield from one.watches
        yield from one.key_watches.values()


def _is_inline_certificate(key: Key) -> bool:
    return key[0] == SECRETS and key[1].startswith("inline-certificate:")


def _references(key: Key, body: Json) -> list[_Reference]:
    found = []
    if key[0] == SECRETS and (pair := body.get("tls_certificate")):
        found = [_Reference(PAIR, [pair["certificate_chain"], pair["private_key"]])]
    elif key[0] == SECRETS:
        found = [_Reference(CA, [body["validation_context"].get("trusted_ca", {})])]
    elif key[0] == EXTENSIONS and key[1].endswith(JWT_SUFFIX):
        providers = body["typed_config"].get("providers", {}).items()
        found = [_Reference(JWKS, [one.get("local_jwks", {})], provider_label(name)) for name, one in providers]
    return [one for one in found if "filename" in one.data_sources[0]]


def _encode(key: Key, body: Json, versions: list[Version], keys: Mapping[str, str | None]) -> Encoded:
    protections = fallbacks.digest(body)  # without the content of files, whose last good version stays in use
    body = deepcopy(body)
    for reference, version in zip(_references(key, body), versions):
        for data_source, text in zip(reference.data_sources, version.texts):
            data_source.clear()
            data_source["inline_string"] = text
    jwt_keys.insert_keys(key, body, keys)
    encoded = protos.encode_or_reject(key, body).protecting(protections)
    stamps = "".join(one.stamp for one in versions)
    return encoded._replace(version=encoded.version + stamps)

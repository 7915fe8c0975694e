"""Apply host denies to an Envoy that still serves, although its restarted agent has no configuration for it.

That happens without servers and without `offline_start.mesh`. The agent then reads the resources from Envoy, and sends
them back with the denies (`agent/proxies/xds/deny_patches.py`). The first compiled configuration replaces them.
"""

import asyncio
import json
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

from rostra.acl.host_deny import HostDeny
from rostra.agent.proxies.envoy.admin import ask_admin
from rostra.agent.proxies.envoy.instances import Envoys
from rostra.agent.proxies.envoy.stream import Feed
from rostra.agent.proxies.xds import deny_patches
from rostra.agent.proxies.xds.filters.open_connections import Chain
from rostra.agent.proxies.xds.session import Encoded
from rostra.agent.proxies.xds.shapes import EXTENSIONS, LISTENERS, ROUTES, Key
from rostra.mesh.fields import Json
from rostra.runtime.concurrency.side_threads import SideThreads
from rostra.wire.errors import Timeout

LOOK_S = 0.25
_THREADS = SideThreads(1, "envoy-patch")


@dataclass
class _Patches:
    """The inbound resources of one Envoy, or None before they are needed, and the version last sent for each."""

    chains: dict[Key, Chain] | None = None
    sent: dict[Key, str] = field(default_factory=dict)


class DenyPatcher:
    """Keeps the host denies in the resources that this host's Envoys have from an earlier agent process."""

    def __init__(self, envoys: Envoys) -> None:
        self._envoys = envoys
        self._denies = envoys.configs.host_denies
        #: These may have been compiled into the resources, from which they cannot be removed.
        self._earlier = self._denies.current
        self._patches: dict[Feed, _Patches] = {}

    async def run(self) -> None:
        """Patch the resources until cancelled."""
        envoys = self._envoys
        has_changed = asyncio.Event()
        envoys.on_change.append(has_changed.set)
        envoys.is_patched = self._is_patched
        if self._denies.current:
            envoys.admit_running()
        try:
            while True:
                has_changed.clear()
                feeds = [feed for feed in envoys.feeds if feed.resets and feed.session.unknown]
                self._patches = {feed: self._patches.get(feed) or _Patches() for feed in feeds}
                for feed, patches in self._patches.items():
                    with suppress(Timeout):  # the deny stays unconfirmed
                        await self._patch(feed, patches)
                await (asyncio.sleep(LOOK_S) if feeds else has_changed.wait())
        finally:
            envoys.on_change.remove(has_changed.set)

    def _is_patched(self, proxy_id: str, deny: HostDeny) -> bool:
        """Return whether a proxy without a configuration has acknowledged that `deny` was added or removed."""
        if deny in self._earlier and deny not in self._denies.current:
            return False
        results = [
            key[1].startswith(feed.session.unknown) and self._wanted(feed, key, chain) == _version(feed, key) != ""
            for feed, patches in self._patches.items()
            for key, chain in (patches.chains or {}).items()
            if chain.proxy_id == proxy_id
        ]
        return bool(results) and all(results)

    async def _patch(self, feed: Feed, patches: _Patches) -> None:
        session = feed.session
        if patches.chains is None:
            keys = [(kind, name) for kind in (ROUTES, EXTENSIONS) for name in session.names_sent(kind) or ()]
            versions = (_version(feed, key) for key in keys)
            has_patch = any(version != deny_patches.version_with(version, ()) for version in versions)
            if not session.names_sent(LISTENERS) or not (self._denies.current or has_patch):
                return
            patches.chains = dict(deny_patches.enforcing(await self._dump(feed, "dynamic_listeners")))
        for kind, (section, body_key) in deny_patches.SECTIONS.items():
            due = {key: one for key, one in patches.chains.items() if key[0] == kind and self._is_due(feed, key, one)}
            for dumped in (await self._dump(feed, section)).get("configs", ()) if due else ():
                key = kind, dumped[body_key]["name"]
                if key in due:
                    version = self._wanted(feed, key, due[key])
                    body = deny_patches.patched(kind, dumped[body_key], self._sources(due[key]))
                    encoded = await _THREADS.run(partial(_encode, kind, body))
                    if self._is_due(feed, key, due[key]):  # the servers may have returned meanwhile
                        patches.sent[key] = version
                        session.override(key, encoded._replace(version=version))
                        feed.wake()

    def _is_due(self, feed: Feed, key: Key, chain: Chain) -> bool:
        if not key[1].startswith(feed.session.unknown) or not (version := _version(feed, key)):
            return False
        return self._wanted(feed, key, chain) != self._patches[feed].sent.get(key, version)

    def _wanted(self, feed: Feed, key: Key, chain: Chain) -> str:
        return deny_patches.version_with(_version(feed, key), self._sources(chain))

    def _sources(self, chain: Chain) -> set[str]:
        return {deny.source for deny in self._denies.current if deny.covers(destination=chain.destination)}

    async def _dump(self, feed: Feed, section: str) -> Json:
        page = await ask_admin(self._envoys.directory / feed.name, "config_dump", resource=section)
        found: Json = await _THREADS.run(partial(json.loads, page))
        return found


def _version(feed: Feed, key: Key) -> str:
    """Return the version of a resource that Envoy has, or ""."""
    active = feed.session.active(key)
    return active.version if active else ""


def _encode(kind: str, body: Json) -> Encoded:
    from rostra.agent.proxies.xds import protos  # imported late: only a host with Envoy needs it

    return protos.encode(kind, body)

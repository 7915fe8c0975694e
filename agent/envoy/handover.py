"""Move the listeners of one sidecar between the built-in proxy and Envoy without closing their ports.

The new proxy first listens on the same port as the old proxy (`connect_proxy/hot_restart.py`), and then gets all new
connections. Only then does the old proxy close its listener. The old proxy keeps running and enforcing intentions until
its connections have ended, or for at most `DRAIN_S` seconds. If the new proxy never becomes ready, the old proxy keeps
serving. `proxycfg/placement.py` defines the steps.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Protocol

from rostra.agent.envoy.admin import ask_admin
from rostra.agent.proxycfg.placement import PUBLIC, Placement, Step
from rostra.agent.proxycfg.snapshots import ProxyConfigs
from rostra.agent.xds.shapes import LISTENERS
from rostra.connect_proxy.hot_restart import DRAIN_S, HANDSHAKES_S
from rostra.runtime import log as _log
from rostra.runtime.tasks import Tasks
from rostra.wire.errors import Timeout

if TYPE_CHECKING:
    from rostra.agent.envoy.stream import Feed

LOOK_S = 0.1
LOOK_WHILE_DRAINING_S = 1.0
#: How long to wait for a step that may never be confirmed, such as by a process that has crashed.
PATIENCE_S = 15.0

log = _log.get("agent.proxies")


class Host(Protocol):
    """The part of `instances.Envoys` that a handover uses."""

    configs: ProxyConfigs
    tasks: Tasks

    @property
    def directory(self) -> Path: ...

    def name_of(self, proxy_id: str) -> str: ...

    def feed_of(self, proxy_id: str) -> Feed | None: ...


class Handover:
    """Moves one sidecar's listeners between the built-in proxy and Envoy, step by step.

    `placement` holds the current step of each listener. `changed()` is called whenever a listener reaches another step.
    """

    def __init__(self, host: Host, proxy_id: str, changed: Callable[[], None]) -> None:
        self._host = host
        self._id = proxy_id
        self._changed = changed
        self._clock = asyncio.get_running_loop().time
        self.placement: Placement = {}
        self._wanted: Placement = {}
        self._entered_at: dict[str, float] = {}
        self._confirmed_at: dict[str, float] = {}
        self._is_running = False
        self._task: asyncio.Task[None] | None = None

    @property
    def needs_builtin(self) -> bool:
        return any(step not in (Step.ENVOY, Step.RECONNECTING) for step in self.placement.values())

    @property
    def needs_envoy(self) -> bool:
        return any(step is not Step.BUILTIN for step in self.placement.values())

    def notes(self) -> list[str]:
        """Describe each handover in progress, for `rostra proxy status`."""
        moving = ((key, step) for key, step in self.placement.items() if not step.is_settled)
        return [f"listener {key} is being handed over: {step.value}" for key, step in moving]

    def want(self, wanted: Placement, *, at_once: bool = False) -> None:
        """Start moving each listener to the proxy that `wanted` names for it.

        With `at_once`, skip the intermediate steps. Use it when no running proxy has a listener to hand over.
        """
        before = self.placement
        self._wanted = wanted
        self.placement = {key: step if at_once else before.get(key, step) for key, step in wanted.items()}
        if before and self.placement != before:
            self._changed()
        if self.placement != wanted and not self._is_running:
            self._is_running = True
            self._task = self._host.tasks.start(f"hand over the listeners of {self._id}", self._run())

    def close(self) -> None:
        if self._task is not None:
            self._task.cancel()

    async def _run(self) -> None:
        try:
            while self.placement != self._wanted:
                moves = {}
                look = _Observation(self._host, self._id)
                for key, step in list(self.placement.items()):
                    if key in self._wanted and (after := await self._next(key, step, look)) is not step:
                        moves[key] = step, after
                self._move({key: after for key, (step, after) in moves.items() if self.placement.get(key) is step})
                draining = (Step.BUILTIN_DRAINS, Step.RECONNECTING, Step.ENVOY_DRAINS)
                is_slow = all(step.is_settled or step in draining for step in self.placement.values())
                await asyncio.sleep(LOOK_WHILE_DRAINING_S if is_slow and not moves else LOOK_S)
        finally:
            self._is_running = False

    def _move(self, moves: Placement) -> None:
        for key, step in moves.items():
            self._entered_at[key] = self._clock()
            self._confirmed_at.pop(key, None)
            if step in (Step.BUILTIN_DRAINS, Step.ENVOY_DRAINS):
                to = "envoy" if step is Step.BUILTIN_DRAINS else "builtin"
                log.info("listener handed over", proxy=self._id, listener=key, to=to)
        if moves:
            self.placement = self.placement | moves
            self._changed()

    async def _next(self, key: str, step: Step, look: _Observation) -> Step:
        to_envoy = self._wanted[key] is Step.ENVOY
        waited_s = self._clock() - self._entered_at.get(key, 0.0)
        is_late = waited_s > PATIENCE_S
        match step:
            case Step.BUILTIN if to_envoy:
                return Step.OFFERED
            case Step.OFFERED if not to_envoy:
                return Step.BUILTIN
            case Step.OFFERED if look.builtin_is_current() or is_late:
                return Step.ENVOY_JOINS
            case Step.ENVOY_JOINS if await look.envoy_is_ready(key, is_late):
                return Step.RELEASED
            case Step.ENVOY_JOINS if not to_envoy and is_late:
                return Step.BUILTIN
            case Step.RELEASED if self._has_settled(key, look) or is_late:
                return Step.BUILTIN_DRAINS
            case Step.BUILTIN_DRAINS if look.builtin_is_current() or is_late:
                stays = any(one.builtin_listens for one in self.placement.values())  # then it drains on its own
                if stays or not to_envoy or waited_s > DRAIN_S or await look.builtin_is_idle():
                    return Step.ENVOY if key == PUBLIC else Step.RECONNECTING
            case Step.RECONNECTING if is_late or not to_envoy:
                return Step.ENVOY
            case Step.ENVOY if not to_envoy:
                return Step.BUILTIN_JOINS
            case Step.BUILTIN_JOINS if self._has_settled(key, look):
                return Step.ENVOY_DRAINS
            case Step.BUILTIN_JOINS if to_envoy and is_late:
                return Step.ENVOY
            case Step.ENVOY_DRAINS if waited_s > LOOK_WHILE_DRAINING_S:
                if waited_s > DRAIN_S or await look.envoy_is_idle(key):
                    return Step.BUILTIN
                if to_envoy:
                    return Step.REOFFERED
            case Step.REOFFERED if look.builtin_is_current() or is_late:
                return Step.ENVOY_JOINS
        return step

    def _has_settled(self, key: str, look: _Observation) -> bool:
        """Return whether new connections have gone to the new proxy for long enough to empty the old accept queue."""
        if key not in self._confirmed_at and look.builtin_is_current():
            self._confirmed_at[key] = self._clock()
        return self._clock() - self._confirmed_at.get(key, self._clock()) >= HANDSHAKES_S


class _Observation:
    """One poll of the state of a sidecar's built-in proxy and Envoy.

    Responses are cached, so each proxy is asked each question only once, however many listeners are being moved.
    """

    def __init__(self, host: Host, proxy_id: str) -> None:
        self._host = host
        self._id = proxy_id
        self._pages: dict[str, bytes | None] = {}
        self._is_builtin_idle: bool | None = None

    def builtin_is_current(self) -> bool:
        return self._host.configs.uses_placement(self._id)

    async def builtin_is_idle(self) -> bool:
        if self._is_builtin_idle is None:
            commands = self._host.configs.commands(self._id)
            reports = await commands.give({"Source": "", "Destination": "", "End": False}) if commands else []
            self._is_builtin_idle = reports is not None and not any(one["connections"] for one in reports)
        return self._is_builtin_idle

    async def envoy_is_ready(self, key: str, is_late: bool) -> bool:
        """Return whether the built-in proxy may close its socket for the listener `key`, leaving the port to Envoy.

        Normally that is once Envoy accepts connections on the port. The socket may also be closed if Envoy has failed
        to bind the port because the built-in proxy still holds it.
        """
        feed = self._host.feed_of(self._id)
        if feed is None or (compiled := feed.proxies[self._id].compiled) is None:
            return False
        names = self._named(key, (name for kind, name in compiled.resources if kind == LISTENERS))
        if not names:  # an escape hatch has renamed it, or the upstream is closed
            return is_late and feed.is_current(self._id)
        refusals = (feed.session.refused.get((LISTENERS, name)) for name in names)
        if any(one and "already in use" in one.reason for one in refusals):  # a process of an earlier release
            return True
        return await self._envoy_listens(key) is True

    async def envoy_is_idle(self, key: str) -> bool:
        if not self._host.name_of(self._id):
            return True
        feed = self._host.feed_of(self._id)
        view = feed.proxies[self._id].view if feed else None
        port = str(view.snapshot.public.port) if key == PUBLIC and view and view.snapshot.public else key
        if not (port := port.rpartition(":")[2]).isdecimal() or await self._envoy_listens(key) is not False:
            return False
        page = await self._ask("stats", filter=r"^listener\..*_[0-9]+\.downstream_(pre_)?cx_active$")
        counts = (line.rpartition(b": ")[2] for line in (page or b"").splitlines() if f"_{port}.".encode() in line)
        return page is not None and all(count == b"0" for count in counts)

    async def _envoy_listens(self, key: str) -> bool | None:
        """Return whether Envoy has the listener `key`, or None if Envoy is not ready or does not respond.

        Readiness is checked because a starting Envoy lists its listeners before it accepts connections on them.
        """
        state = await self._ask("ready")
        listeners = await self._ask("listeners", format="json")
        if state is None or listeners is None:
            return None
        return bool(self._named(key, (one["name"] for one in json.loads(listeners).get("listener_statuses", ()))))

    def _named(self, key: str, names: Iterable[str]) -> list[str]:
        """Filter Envoy's listener `names`, keeping those that belong to this sidecar and to the listener `key`."""
        feed = self._host.feed_of(self._id)
        scope = feed.proxies[self._id].scope if feed else ""
        own = (name for name in names if name.startswith(scope))
        if key == PUBLIC:
            return [name for name in own if name.startswith(f"{scope}public_listener:")]
        return [name for name in own if name.endswith(f":{key}")]

    async def _ask(self, page: str, **query: str) -> bytes | None:
        if page not in self._pages:
            self._pages[page] = None
            if name := self._host.name_of(self._id):
                with suppress(Timeout):
                    self._pages[page] = await ask_admin(self._host.directory / name, page, **query)
        return self._pages[page]

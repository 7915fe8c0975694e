"""Move the listeners of one sidecar between the built-in proxy and Envoy without closing their ports.

The new proxy first listens on the same port as the old proxy (`connect_proxy/hot_restart.py`), and then gets all new
connections. Only then does the old proxy close its listener. The old proxy keeps running and enforcing intentions until
its connections have ended, or for at most a day. If the new proxy never becomes ready, the old proxy keeps serving.
`snapshots/placement.py` defines the steps.

At most two processes may share a port. So if the sidecar also moves to another Envoy (`move.py`), listeners leave Envoy
before that move, and come to Envoy after it.
"""

import asyncio
import math
from collections.abc import Callable, Iterable
from contextlib import suppress

from rostra.agent.proxies.envoy.admin import active_listeners, busy_listeners, is_stat_of
from rostra.agent.proxies.envoy.move import Host, Move
from rostra.agent.proxies.snapshots.placement import PUBLIC, Placement, Step
from rostra.agent.proxies.xds.shapes import LISTENERS
from rostra.connect_proxy.hot_restart import HANDSHAKES_S, RETIRED_S_MAX
from rostra.mesh.fields import Json
from rostra.runtime.concurrency.tasks import wait_at_most
from rostra.runtime.observability import log as _log

LOOK_S = 0.1
#: While connections drain, the polling interval grows from the first value to the second.
LOOK_WHILE_DRAINING_S = 1.0
LOOK_S_MAX = 30.0
#: How long to wait for a step that may never be confirmed, such as by a process that has crashed.
PATIENCE_S = 15.0
_DRAINING = (Step.BUILTIN_DRAINS, Step.BUILTIN_LINGERS, Step.RECONNECTING, Step.ENVOY_DRAINS)

log = _log.get("agent.proxies")


class Handover:
    """Moves one sidecar's listeners between the built-in proxy and Envoy, step by step.

    `placement` holds the current step of each listener, and `move` the Envoys. `changed()` is called after each step.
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
        self.move = Move(host, proxy_id)
        self._resumed_at = -math.inf
        self._builtin_idle_at = math.inf
        self._woken = asyncio.Event()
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
        return [f"listener {key} is being handed over: {step.value}" for key, step in moving] + self.move.notes()

    def state(self) -> Json:
        """Return the argument for `resume`. Its times are monotonic, because no connection outlives a reboot."""
        move = self.move
        steps = {key: [step.name, self._entered_at.get(key, 0.0)] for key, step in self.placement.items()}
        return {"steps": steps, "envoys": [move.serving, move.successor, move.released], "draining": {**move.draining}}

    def resume(self, state: Json) -> None:
        """Continue from the state of an earlier agent process. A state in an unknown format is ignored."""
        now = self._clock()
        with suppress(ValueError, LookupError, TypeError, AttributeError):
            placement = {key: Step[name] for key, (name, _) in state["steps"].items()}
            entered_at = {key: min(at, now) for key, (_, at) in state["steps"].items()}
            draining = {name: min(at, now) for name, at in state["draining"].items()}
            serving, successor, released = map(str, state["envoys"])
            self.move = Move(self._host, self._id, successor or serving, serving, successor, released, draining, now)
            self.placement = placement
            self._entered_at = entered_at
            self._resumed_at = now

    def want(self, wanted: Placement, *, at_once: bool = False) -> None:
        """Start moving each listener to the proxy that `wanted` names for it.

        With `at_once`, skip the intermediate steps. Use it when no running proxy has a listener to hand over.
        """
        before = self.placement
        if not self._wanted and before:  # resumed, and the proxies could get no configuration until now
            self._resumed_at = self._clock()
        self._wanted = wanted
        self.placement = {key: step if at_once else before.get(key, step) for key, step in wanted.items()}
        if before and self.placement != before:
            self._changed()
        self._wake()

    def want_envoy(self, name: str) -> None:
        """Start moving the proxy to the Envoy of this name, or take it from all Envoys if that is ""."""
        if name != self.move.wanted:
            self.move.want(name)
            self._wake()

    def close(self) -> None:
        if self._task is not None:
            self._task.cancel()

    @property
    def _is_done(self) -> bool:
        return self.placement == self._wanted and self.move.is_done

    def _wake(self) -> None:
        self._woken.set()
        is_running = self._task is not None and not self._task.done()
        if not (self._is_done or is_running or self._host.tasks.stopped):
            self._task = self._host.tasks.start(f"hand over the listeners of {self._id}", self._run())

    async def _run(self) -> None:
        while not self._is_done:
            self._woken.clear()
            moves = {}
            look = _Observation(self._host, self._id, self.move)
            for key, step in list(self.placement.items()):
                if key in self._wanted and (after := await self._next(key, step, look)) is not step:
                    moves[key] = step, after
            self._move({key: after for key, (step, after) in moves.items() if self.placement.get(key) is step})
            sharing = (key for key, step in self.placement.items() if step in (Step.BUILTIN_JOINS, Step.RELEASED))
            if await self.move.advance(may_start=all(map(self._is_late, sharing))):
                self._changed()
            await wait_at_most(LOOK_S if moves else self._pause_s(), self._woken.wait())

    def _pause_s(self) -> float:
        if self.move.is_switching:
            return LOOK_WHILE_DRAINING_S if self.move.problem else LOOK_S
        if not all(step.is_settled or step in _DRAINING for step in self.placement.values()):
            return LOOK_S
        quiet_s = self._clock() - max(self._resumed_at, self.move.stepped_at, *self._entered_at.values())
        return min(max(LOOK_WHILE_DRAINING_S, quiet_s / 20), LOOK_S_MAX)

    def _is_late(self, key: str) -> bool:
        return self._clock() - max(self._entered_at.get(key, 0.0), self._resumed_at) > PATIENCE_S

    def _move(self, moves: Placement) -> None:
        for key, step in moves.items():
            self._entered_at[key] = self._clock()
            self._confirmed_at.pop(key, None)
            if step in (Step.BUILTIN_DRAINS, Step.ENVOY_DRAINS):
                to = "envoy" if step is Step.BUILTIN_DRAINS else "builtin"
                log.info("listener handed over", proxy=self._id, listener=key, to=to)
        if moves:
            self._builtin_idle_at = math.inf
            self.placement = self.placement | moves
            self._changed()

    async def _next(self, key: str, step: Step, look: _Observation) -> Step:
        to_envoy = self._wanted[key] is Step.ENVOY
        waited_s = self._clock() - self._entered_at.get(key, 0.0)
        is_late = self._is_late(key)
        match step:
            case Step.BUILTIN if to_envoy:
                return Step.OFFERED
            case Step.OFFERED if not to_envoy:
                return Step.BUILTIN
            case Step.OFFERED | Step.REOFFERED if not self.move.is_switching and (look.builtin_is_current() or is_late):
                return Step.ENVOY_JOINS
            case Step.ENVOY_JOINS if await look.envoy_is_ready(key, is_late):
                return Step.RELEASED
            case Step.ENVOY_JOINS if not to_envoy and is_late:
                return Step.BUILTIN
            case Step.REOFFERED if not to_envoy:
                return Step.ENVOY_DRAINS
            case Step.RELEASED if self._has_settled(key, look) or is_late:
                return Step.BUILTIN_DRAINS
            case Step.BUILTIN_DRAINS if is_late:
                return Step.BUILTIN_LINGERS
            case Step.BUILTIN_DRAINS if look.builtin_is_current():
                if not to_envoy or await self._builtin_has_drained(look):
                    return Step.ENVOY if key == PUBLIC else Step.RECONNECTING
            case Step.BUILTIN_LINGERS:
                if not to_envoy or waited_s > RETIRED_S_MAX or await self._builtin_has_drained(look):
                    return Step.ENVOY
            case Step.RECONNECTING if is_late or not to_envoy:
                return Step.ENVOY
            case Step.ENVOY if not to_envoy:
                return Step.BUILTIN_JOINS
            case Step.BUILTIN_JOINS if self._has_settled(key, look):
                return Step.ENVOY_DRAINS
            case Step.BUILTIN_JOINS if to_envoy and is_late:
                return Step.ENVOY
            case Step.ENVOY_DRAINS if waited_s > LOOK_WHILE_DRAINING_S:
                if waited_s > RETIRED_S_MAX or await look.envoy_is_idle(key):
                    return Step.BUILTIN
                if to_envoy:
                    return Step.REOFFERED
        return step

    async def _builtin_has_drained(self, look: _Observation) -> bool:
        """Return whether the built-in proxy need not be kept running for the listeners that it has handed over.

        It is asked twice, and not right after a restart of the agent, because a process between two polls is missed.
        """
        if any(self._wanted.get(key) is step is Step.BUILTIN for key, step in self.placement.items()):
            return True  # it keeps running anyway
        is_idle = self._clock() - self._resumed_at > PATIENCE_S and await look.builtin_is_idle()
        self._builtin_idle_at = min(self._builtin_idle_at, self._clock()) if is_idle else math.inf
        return self._clock() - self._builtin_idle_at > LOOK_WHILE_DRAINING_S / 2

    def _has_settled(self, key: str, look: _Observation) -> bool:
        """Return whether new connections have gone to the new proxy for long enough to empty the old accept queue."""
        if key not in self._confirmed_at and look.builtin_is_current():
            self._confirmed_at[key] = self._clock()
        return self._clock() - self._confirmed_at.get(key, self._clock()) >= HANDSHAKES_S


class _Observation:
    """One poll of the state of a sidecar's built-in proxy and Envoy.

    Responses are cached, so each proxy is asked each question only once, however many listeners are being moved.
    """

    def __init__(self, host: Host, proxy_id: str, move: Move) -> None:
        self._host = host
        self._id = proxy_id
        self._move = move
        self._feed = host.feed_named(move.serving)
        self._fed = self._feed.proxies.get(proxy_id) if self._feed else None
        self._active: dict[str, set[str] | None] = {}
        self._busy: dict[str, set[str] | None] = {}
        self._is_builtin_idle: bool | None = None

    def builtin_is_current(self) -> bool:
        return self._host.configs.uses_placement(self._id)

    async def builtin_is_idle(self) -> bool:
        if self._is_builtin_idle is None:
            commands = self._host.configs.commands(self._id)
            reports = await commands.give({"Source": "", "Destination": "", "End": False}) if commands else None
            self._is_builtin_idle = reports is not None and not any(one["connections"] for one in reports)
        return self._is_builtin_idle

    async def envoy_is_ready(self, key: str, is_late: bool) -> bool:
        """Return whether the built-in proxy may close its socket for the listener `key`, leaving the port to Envoy.

        Normally that is once Envoy accepts connections on the port. The socket may also be closed if Envoy has failed
        to bind the port because the built-in proxy still holds it.
        """
        feed = self._feed
        if feed is None or self._fed is None or (compiled := self._fed.compiled) is None:
            return False
        names = self._named(key, (name for kind, name in compiled.resources if kind == LISTENERS))
        if not names:  # an escape hatch has renamed it, or the upstream is closed
            return is_late and self._id in feed.proxies and feed.is_current(self._id)
        refusals = (feed.session.refused.get((LISTENERS, name)) for name in names)
        if any(one and "already in use" in one.reason for one in refusals):  # it has not shared its port in time
            return True
        return await self._envoy_listens(key)

    async def envoy_is_idle(self, key: str) -> bool:
        """Return whether the listener `key` is closed, and has no connection in any process of the sidecar's Envoys."""
        view = self._fed.view if self._fed else None
        port = str(view.snapshot.public.port) if key == PUBLIC and view and view.snapshot.public else key
        port = port.rpartition(":")[2]
        address = key, int(port) if port.isdecimal() else 0
        if await self._envoy_listens(key):
            return False
        for name in self._move.roles:
            if name not in self._busy:
                self._busy[name] = await busy_listeners(self._host.directory / name)
            busy = self._busy[name]
            if busy is None or any(view is None or is_stat_of(one, [address]) for one in busy):
                return False
        return True

    async def _envoy_listens(self, key: str) -> bool:
        name = self._move.serving
        if name and name not in self._active:
            self._active[name] = await active_listeners(self._host.directory / name)
        return bool(self._named(key, self._active.get(name) or ()))

    def _named(self, key: str, names: Iterable[str]) -> list[str]:
        """Filter Envoy's listener `names`, keeping those that belong to this sidecar and to the listener `key`."""
        scope = self._fed.scope if self._fed else ""
        own = (name for name in names if name.startswith(scope))
        if key == PUBLIC:
            return [name for name in own if name.startswith(f"{scope}public_listener:")]
        return [name for name in own if name.endswith(f":{key}")]

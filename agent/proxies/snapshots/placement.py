"""Assign each listener of a sidecar to Envoy or to the built-in proxy, and define the steps of a handover. No I/O.

A placement maps each listener to its current step. The built-in proxy's snapshot and Envoy's resources are both built
from the same placement, so they always agree. `envoy/handover.py` moves listeners from step to step:

    to Envoy:                BUILTIN → OFFERED → ENVOY_JOINS → RELEASED → BUILTIN_DRAINS → (RECONNECTING →) ENVOY
    with long connections:   BUILTIN_DRAINS → BUILTIN_LINGERS → ENVOY
    to the built-in proxy:   ENVOY → BUILTIN_JOINS → ENVOY_DRAINS → BUILTIN
    back while Envoy drains: ENVOY_DRAINS → REOFFERED → ENVOY_JOINS
"""

from enum import Enum, auto

from rostra.agent.definitions.proxy_kinds import uses_envoy
from rostra.agent.proxies.snapshots.upstreams import bind_of, upstreams_of
from rostra.connect_proxy.hot_restart import JOIN, RELEASE, SHARE
from rostra.connect_proxy.snapshot import Address
from rostra.mesh.fields import Json

#: The key of the public listener. An upstream's key is its address or socket path.
PUBLIC = "public"


class Role(Enum):
    """The part that an Envoy has in serving one proxy."""

    SERVES = auto()
    LISTENS = auto()  # beside the serving Envoy, as its successor or predecessor
    DRAINS = auto()


class Step(Enum):
    """A step in moving one listener between the built-in proxy and Envoy. The values are shown to operators."""

    BUILTIN = "the built-in proxy has it"
    OFFERED = "the built-in proxy allows Envoy to listen on its port"
    ENVOY_JOINS = "Envoy is starting to listen"
    RELEASED = "new connections go to Envoy"
    BUILTIN_DRAINS = "the built-in proxy finishes its connections"
    BUILTIN_LINGERS = "the built-in proxy finishes its long-lived connections"
    RECONNECTING = "Envoy has it, and reconnects often in case the upstream's instances are still being handed over"
    ENVOY = "Envoy has it"
    BUILTIN_JOINS = "the built-in proxy is starting to listen"
    ENVOY_DRAINS = "Envoy finishes its connections"
    REOFFERED = "the built-in proxy allows Envoy to listen on its port again"

    @property
    def is_settled(self) -> bool:
        return self in (Step.BUILTIN, Step.ENVOY)

    @property
    def builtin_listens(self) -> bool:
        return self not in (Step.BUILTIN_DRAINS, Step.BUILTIN_LINGERS, Step.RECONNECTING, Step.ENVOY)

    @property
    def envoy_serves(self) -> bool:
        """True if Envoy needs the listener's routes and clusters in this step, as it still does while the listener
        drains.
        """
        return self not in (Step.BUILTIN, Step.OFFERED)

    @property
    def envoy_listens(self) -> bool:
        return self.envoy_serves and self not in (Step.ENVOY_DRAINS, Step.REOFFERED)

    @property
    def is_new_to_envoy(self) -> bool:
        return self in (Step.ENVOY_JOINS, Step.RELEASED, Step.BUILTIN_DRAINS, Step.RECONNECTING)

    @property
    def order(self) -> str:
        """Return the command for the built-in proxy's listening socket in this handover step.

        The command is `SHARE`, `RELEASE` or `JOIN`, or "" if the step has no command.
        """
        return _SOCKET_COMMANDS.get(self, "")


_SOCKET_COMMANDS = {
    Step.OFFERED: SHARE,
    Step.REOFFERED: SHARE,
    Step.ENVOY_JOINS: SHARE,
    Step.RELEASED: RELEASE,
    Step.BUILTIN_JOINS: JOIN,
}

#: The step of each listener, by its key.
Placement = dict[str, Step]


def key_of(proxy: Json, listener: Json) -> str:
    """Return the key that identifies a listener in a `Placement`.

    For the public listener, pass `proxy` as both arguments; its key is PUBLIC. An upstream's key is its local address
    or socket path, or "" if it has neither.
    """
    if listener is proxy:
        return PUBLIC
    bind = bind_of(listener)
    return "" if bind is None else bind.path or f"{bind.host}:{bind.port}"


def bind_key(at: Address) -> tuple[str, int]:
    """Return a listener's host and port as they are bound, or its socket path and 0."""
    if at.path:
        return at.path, 0
    return "127.0.0.1" if at.host == "localhost" else at.host, at.port


def wanted_by(proxy: Json) -> Placement:
    """Return which proxy should serve each listener of a sidecar, once all handovers are done.

    `proxy` is the registration's proxy configuration, already merged with the defaults from config entries.
    """
    keyed = ((key_of(proxy, listener), listener) for listener in (proxy, *upstreams_of(proxy)))
    return {key: _wanted(proxy, listener) for key, listener in keyed if key}


def step_of(placement: Placement, proxy: Json, listener: Json) -> Step:
    """Return a listener's current handover step. A listener that is not in `placement` is new, and needs no
    handover.
    """
    return placement.get(key_of(proxy, listener)) or _wanted(proxy, listener)


def _wanted(proxy: Json, listener: Json) -> Step:
    return Step.ENVOY if uses_envoy(proxy, listener) else Step.BUILTIN

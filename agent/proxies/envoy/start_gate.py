"""Keep a new Envoy process from accepting connections until it has a usable version of each resource.

Envoy starts once it has *received* its resources, even if it has rejected them. In a hot restart, it then takes a share
of the new connections from the process that works. So a new process also gets the *gate*: a listener without a socket,
which waits for routes that are never sent. Removing the gate lets the process start.
"""

from rostra.agent.proxies.envoy.rejections import EVERYTHING, Rejections
from rostra.agent.proxies.xds import protos
from rostra.agent.proxies.xds.session import Session
from rostra.agent.proxies.xds.shapes import BY_ADS, LISTENERS, Key, address, extension

#: The longest wait of a process that replaces none, because nothing serves meanwhile.
FIRST_START_S = 5.0
_NAME = "rostra_start_gate"
_KEY = LISTENERS, _NAME
#: A rejection ends the wait for all resources of its type, so the gate waits for a type that the agent never sends.
_SCOPED_ROUTES = {
    "name": _NAME,
    "scope_key_builder": {"fragments": [{"header_value_extractor": {"name": _NAME, "index": 0}}]},
    "rds_config_source": BY_ADS,
    "scoped_rds": {"scoped_rds_config_source": BY_ADS | {"initial_fetch_timeout": "0s"}},
}
_FILTER = extension(
    "filters.network.http_connection_manager.v3.HttpConnectionManager", stat_prefix=_NAME, scoped_routes=_SCOPED_ROUTES
)
_LISTENER = {
    "name": _NAME,
    "address": address("127.0.0.1", 0),
    "enable_reuse_port": False,
    "bind_to_port": False,
    "filter_chains": [{"filters": [_FILTER]}],
}


class StartGate:
    """The gate of one ADS stream. `is_successor` is true if a hot restart has started the process."""

    def __init__(self, session: Session, rejections: Rejections, is_successor: bool) -> None:
        self._session = session
        self._rejections = rejections
        self._is_successor = is_successor
        self._closed_at: float | None = None
        self.is_open = False

    def update(self, predecessor: Rejections | None, now: float) -> None:
        """Add or remove the gate. `predecessor` belongs to the process that serves; None if its state is unknown."""
        session = self._session
        if self.is_open or "" in session.unknown or (listeners := session.names_sent(LISTENERS)) is None:
            return
        if self._closed_at is None:
            self._closed_at = now
            self.is_open = bool(listeners) and _NAME not in listeners  # it was running before this stream
            if not self.is_open:
                session.want({_KEY: protos.encode(LISTENERS, _LISTENER)}, now)
            return
        is_ready = self._rejections.is_settled
        if self._is_successor:
            self.is_open = is_ready and not any(self._is_worse(key, predecessor) for key in session.refused)
        else:
            self.is_open = is_ready or now > self._closed_at + FIRST_START_S
        if self.is_open:
            session.want({_KEY: None}, now)

    def _is_worse(self, key: Key, predecessor: Rejections | None) -> bool:
        """Return whether calls that the predecessor serves might fail in this process."""
        losses = self._rejections.losses(key)
        if key[0] == LISTENERS and EVERYTHING in losses:
            return False  # it gets none of those connections, and the supervisor waits for the listener
        if predecessor is None:
            return True
        tolerated = predecessor.losses(key)
        return EVERYTHING not in tolerated and not losses <= tolerated

"""Notify listeners of changes to the local registry."""

from collections.abc import Callable

from rostra.agent.registration.registered import Change
from rostra.server.state.engine.rows import (
    ServiceRow,
)


class ChangeFeed:
    """Notifies listeners of the services and checks that changed in the agent's registry.

    Changed IDs accumulate in `pending` until `announce` is called. While a listener runs, `last` holds the IDs that are
    being announced.
    """

    def __init__(self) -> None:
        self.pending = Change()
        self.last = Change()
        self._listeners: dict[str | None, list[Callable[[], None]]] = {}  # by service ID; None: all changes

    def subscribe(self, callback: Callable[[], None], service_id: str | None) -> Callable[[], None]:
        """Call `callback` after each change, or only after those of one service. Return a function to unsubscribe."""
        listeners = self._listeners.setdefault(service_id, [])
        listeners.append(callback)

        def remove() -> None:
            if callback in listeners:
                listeners.remove(callback)
                if not listeners:
                    del self._listeners[service_id]

        return remove

    def note_service(self, row: ServiceRow) -> None:
        self.pending.services.add(row.id)
        if row.kind:
            self.pending.proxies.add(row.id)

    def announce(self) -> None:
        """Announce all that has changed since the last announcement."""
        change, self.pending = self.pending, Change()
        for callback in [one for key in (None, *change.services) for one in self._listeners.get(key, ())]:
            self.last = change  # again each time: a callback may cause another announcement
            callback()

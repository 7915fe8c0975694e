"""Write deduplication: each client's results are kept until it acknowledges them, so that retries are idempotent.

A client gives its writes sequence numbers. With each write it also sends the lowest sequence number that it may still
retry, which acknowledges all earlier results. Results are dropped on that acknowledgement, never by age. If there are
too many clients, the one that wrote least recently is evicted. This table is replicated state, included in snapshots.
`Store` (`server/state/store.py`) looks up each Raft log entry here before applying it.
"""

from collections.abc import Iterable
from typing import Any

from rostra.server.state import replay_rules

#: Results that a client may leave unacknowledged; further writes are refused until it reports progress.
OUTSTANDING_MAX = 8192
#: The number of clients remembered under `replay_rules.MORE_CLIENTS`. All servers must evict the same clients.
CLIENTS_MAX = 32_768
#: The number of clients remembered before that rule.
CLIENTS_AT_FIRST_MAX = 16_384

Result = tuple[Any, ...]


def clients_max(level: int) -> int:
    """Return how many clients are remembered at this feature level."""
    return CLIENTS_MAX if level >= replay_rules.MORE_CLIENTS else CLIENTS_AT_FIRST_MAX


class Client:
    """One client's write results, from sequence number `first` on, in the order in which they were applied."""

    __slots__ = ("first", "results", "used")

    def __init__(self, first: int, used: int) -> None:
        self.first = first
        self.used = used  # the state's index at its last write
        self.results: dict[int, Result] = {}


class Clients:
    """The deduplication table: all clients, least recently used first."""

    def __init__(self) -> None:
        self.rows: dict[str, Client] = {}
        self._newest: Client | None = None

    def has_result(self, client_id: str, sequence: int) -> bool:
        """Return True if this write was applied, and its result is still stored."""
        client = self.rows.get(client_id)
        return client is not None and sequence in client.results

    def refusal(self, client: Client | None, sequence: int, first: int) -> Result | None:
        """Check a write that has no stored result. Return None if it may be applied, or else an error result.

        A write is refused if its result was already acknowledged, or if the client has too many unacknowledged writes.
        """
        known = client.first if client is not None else first
        if sequence < known:
            return ("err", "conflict", "a write was repeated after its result had been acknowledged")
        if sequence - max(known, first) >= OUTSTANDING_MAX:
            return (
                "err",
                "bad_request",
                f"more than {OUTSTANDING_MAX} writes of one client have no acknowledged result",
            )
        return None

    def remember(
        self, client_id: str, client: Client | None, sequence: int, first: int, result: Result, index: int
    ) -> None:
        """Store a write's result, and drop the results that the client has acknowledged."""
        if client is None:
            client = self.rows[client_id] = self._newest = Client(first, index)
        else:
            results = client.results
            if client.first < first:
                if first - client.first > len(results):
                    client.results = {at: kept for at, kept in results.items() if at >= first}
                else:
                    for at in range(client.first, first):
                        results.pop(at, None)
                client.first = first
            if client is not self._newest:  # the order of the dict is the order of last use
                del self.rows[client_id]
                self.rows[client_id] = self._newest = client
            client.used = index
        client.results[sequence] = result

    def forget_beyond(self, level: int) -> None:
        """Evict the least recently used client if there are too many. Call this after adding a client."""
        if len(self.rows) > clients_max(level):
            del self.rows[next(iter(self.rows))]

    def load(self, client_id: str, first: int, used: int, results: Iterable[tuple[int, Result]]) -> None:
        """Load a client from a snapshot. One client's results may arrive in several calls."""
        client = self.rows.get(client_id)
        if client is None:
            client = self.rows[client_id] = self._newest = Client(first, used)
        client.results.update(results)

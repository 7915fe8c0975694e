"""The agent's contact with the servers: one state machine, and the table of all its thresholds. It does no I/O.

`connection/server_link.py` reports the events, and every other part reads `Contact.phase`. The phases follow each other
from left to right, and a ping that reports a leader leads from any of them to `CURRENT`:

    CURRENT --> FAILING_OVER --> CUT_OFF --> OUTAGE --> LONG_OUTAGE

Whether a new connection may undo results that the agent has already seen is a separate matter: see `server_lag.py`.
So is the deadline of lock holders, which trusts no ping: see `lease.py`.
"""

import math
from collections.abc import Callable
from enum import IntEnum

from rostra.wire.conventions.jitter import patience_s, spread_s
from rostra.wire.conventions.lock_timing import lease_s

# -- The thresholds, in ascending order ---------------------------------------------------------------------------

#: How long a reading RPC method waits for a connection in a `LONG_OUTAGE`.
OUTAGE_HOLD_S = 0.1
#: A healthy server answers a read barrier in this time. The agent then answers by itself, or asks another server.
PROBE_S = 0.5
#: The interval of pings, which are also the agent's heartbeats.
PING_EVERY_S = 0.5
#: With PING_EVERY_S, how long a network failure can go unnoticed. Writes must work again 1.5 s after it.
PING_TIMEOUT_S = 0.75
#: How long lock holders wait for a new agent's first lease. The previous agent's may have been about to expire.
FIRST_CONTACT_S = 1.0
#: The agent moves only to a server that answers a read barrier in this time.
BETTER_S = 1.0
#: A server is suspect if its state is this old, or a read has waited this long for it. The rest of HOLD_S is for the
#: comparison with the others, the jitter of a large cluster, and the retry.
CURRENT_S = 2.0
#: How long a transfer that cannot be retried, such as a snapshot, keeps the agent at a suspect server.
TRANSFER_GRACE_S = 2.0
#: The start of `CUT_OFF`. A failover to another server takes less.
CUT_OFF_S = 2.0
#: A server that has known no leader for so long may be cut off from the others, so the agent tries another.
LEADERLESS_S = 3.0
#: The start of `OUTAGE`: an election, together with a failover past a server that hangs. Large clusters and
#: `performance.raft_multiplier` extend it.
ELECTION_S = 4.0
#: A server's agent leaves a silent server process after this time, even if it knows of no better server.
LOCAL_PING_TIMEOUT_S = 5.0
#: The latest start of `OUTAGE`, so that the stored state answers a waiting read before HOLD_S fails it.
ELECTION_MAX_S = 6.5
#: Consul's rpc_hold_timeout: how long a request waits for a server that can answer it.
HOLD_S = 7.0
#: The start of `LONG_OUTAGE`. No request waits this long.
LONG_OUTAGE_S = 10.0
#: How long this host's server must be current again before its agent returns. A sick server has good moments too.
RECOVERED_S = 10.0
#: For so long, a server that the agent has left is tried after the others.
DISTRUST_S = 600.0


class Phase(IntEnum):
    """How far the agent is from a leader. Each phase after `CURRENT` includes the consequences of the earlier ones."""

    #: The agent is connected, and the latest response to a ping reported a leader.
    CURRENT = 0
    #: The agent is connecting, or the servers are electing a leader. Requests wait.
    FAILING_OVER = 1
    #: That takes too long, or no server accepts the agent. DNS and the mesh use the stored state.
    CUT_OFF = 2
    #: No election or failover explains it. The HTTP API uses the stored state too.
    OUTAGE = 3
    #: Reads fail at once, instead of waiting for their time limit.
    LONG_OUTAGE = 4


class Contact:
    """The state machine. `clock` returns monotonic seconds, and `fleet` the cluster's number of nodes."""

    def __init__(
        self,
        clock: Callable[[], float],
        *,
        fleet: Callable[[], int] = lambda: 0,
        is_server: bool = False,
        raft_multiplier: int = 1,
    ) -> None:
        self.fleet = fleet
        #: True once a server has reported a leader.
        self.has_reached_leader = False
        #: This node's `session_failure_timeout` once the servers have stored it, or else 0.
        self.session_timeout_s = 0.0
        #: True once a client has used a session of another node, to which that timeout does not apply.
        self.has_foreign_sessions = False
        #: Called at each event that ends the phase `CURRENT`, or leads further from it.
        self.on_loss: Callable[[], None] = lambda: None
        #: Called before each ping.
        self.on_ping: list[Callable[[], None]] = []
        self.now = clock
        self._is_server = is_server
        self._raft_multiplier = raft_multiplier
        self._least_phase = Phase.FAILING_OVER  # what the events imply; time alone can lead further
        self._leader_at = clock()
        self._outage_ended_at = -math.inf

    @classmethod
    def established(cls) -> Contact:
        """Return a contact that is always current, for a part that runs without a connection."""
        contact = cls(lambda: 0.0)
        contact.leader_reported()
        return contact

    # -- events ---------------------------------------------------------------------------------------------------

    def leader_reported(self, ago_s: float = 0.0) -> None:
        """Record that the connected server had a leader `ago_s` seconds ago."""
        at = self.now() - ago_s
        if at - self._leader_at > LONG_OUTAGE_S:
            self._outage_ended_at = at
        self._leader_at = max(self._leader_at, at)
        self._least_phase = Phase.CURRENT
        self.has_reached_leader = True

    def leader_lost(self) -> None:
        """Record that the connection has ended, or that its server knows no leader."""
        self._least_phase = max(self._least_phase, Phase.FAILING_OVER)
        self.on_loss()

    def attempt_failed(self) -> None:
        """Record that no server has accepted a connection. A server's agent may not have tried the others yet."""
        self._least_phase = max(self._least_phase, Phase.CUT_OFF if self._is_server else Phase.OUTAGE)
        self.on_loss()

    # -- what follows ---------------------------------------------------------------------------------------------

    @property
    def phase(self) -> Phase:
        if self._least_phase is Phase.CURRENT:
            return Phase.CURRENT
        elapsed_s = self.without_leader_s()
        if elapsed_s > LONG_OUTAGE_S:
            return Phase.LONG_OUTAGE
        if elapsed_s > self._election_s():
            return Phase.OUTAGE
        return max(self._least_phase, Phase.CUT_OFF if elapsed_s > CUT_OFF_S else Phase.FAILING_OVER)

    @property
    def is_cut_off(self) -> bool:
        return self.phase >= Phase.CUT_OFF

    def without_leader_s(self) -> float:
        """Return the seconds since this agent started, or last heard from a server that had a leader."""
        return self.now() - self._leader_at

    def since_outage_s(self) -> float:
        """Return the seconds since the last long outage: 0 during one, and infinity if there was none."""
        return 0.0 if self.without_leader_s() > LONG_OUTAGE_S else self.now() - self._outage_ended_at

    @property
    def lease_s(self) -> float:
        """The duration of the lease of lock holders in this datacenter."""
        return lease_s(0.0 if self.has_foreign_sessions else self.session_timeout_s)

    def _election_s(self) -> float:
        fleet = self.fleet()
        extra_s = self._raft_multiplier - 1 + patience_s(fleet) + spread_s(fleet, is_first=True)
        return min(ELECTION_S + extra_s, ELECTION_MAX_S)

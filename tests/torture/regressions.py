"""A named round for each bug that the torture test has found: `make torture SCHEDULE=NAME`.

The comments name the last release that has the bug. Add `--release` to see it fail.
"""

from tests.torture.events.injection import FOLLOWER, LEADER
from tests.torture.schedule import Event

SCHEDULES: dict[str, list[Event]] = {
    # 0.5.0: agents stayed with a follower that no longer applied writes.
    "hung-follower": [Event("hung disk", FOLLOWER, for_s=25)],
    # 0.5.0: so did the secondary's link, and all agents of a leader that had stepped down.
    "hung-leader": [Event("hung disk", LEADER, for_s=25)],
    # 0.5.0: a server's agent stayed with its own server, which was frozen or could not reach the leader.
    "frozen-own-server": [Event("frozen server", FOLLOWER, for_s=20)],
    "follower-cut-from-leader": [Event("partial partition", FOLLOWER, for_s=20, seed=1)],
    # 0.5.0: the agent started its own server process, and the server's unit then failed for ever.
    "agent-starts-before-server": [Event("crash of the agent", FOLLOWER), Event("crash of the server", FOLLOWER, 1.5)],
    # 0.5.0: the same, while a full disk made that unit fail after each start.
    "agent-starts-on-full-disk": [
        Event("full disk", FOLLOWER, for_s=25),
        Event("restart of the agent", FOLLOWER, 12, for_s=3),
    ],
    # 0.5.0.dev1: one rejected route closed the whole gateway.
    "rejected-route": [Event("rejected entries", "c1", for_s=15, seed=19861)],
    # 0.5.0.dev1: a reload replaced Envoy by one that had rejected its routes.
    "reload-after-rejection": [Event("rejected entries", "c1", for_s=25, seed=35438), Event("reload", LEADER, 2.7)],
    # 0.5.0: after a rejection, a hung disk kept all later intentions from that host's Envoy.
    "rejection-on-hung-disk": [
        Event("hung disk", "c2", for_s=28.5),
        Event("rejected entries", "c2", 8.6, for_s=16.5, seed=4848),
    ],
}

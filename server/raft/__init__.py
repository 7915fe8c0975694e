"""The servers' replicated log: pysyncobj's Raft algorithm with Rostra's journal, transport and safety checks.

log.py                   `RaftLog`, the interface that the server uses; builds all other parts
driver.py                the main loop; `turns.py` schedules its iterations, which are called turns
role.py                  changes between follower, candidate and leader; `lease.py` has the leader lease
peer_events.py           dispatches messages, connection changes and membership changes
fail_stop.py             ends the process on any internal error
proposals.py             batches writes into entries; `applying.py` applies committed entries in order
read_index.py            confirms leadership for consistent reads
pysyncobj_adapter.py     the only user of pysyncobj's private names, apart from `_onMessageReceived` in `log.py`
message_filter.py        checks the messages to and from pysyncobj, with `elections.py` and `replication.py`
write_timer.py           compares the servers' disks
leadership_transfer.py   transfers leadership to another server
configuration.py         the member list; `active_configuration.py` tracks which list is in force
configuration_change.py  how the leader changes that list
transport.py             connections to the other servers; `messages.py` has the wire format
snapshotting.py          takes, sends and installs snapshots
persistence/             the journal (the log on disk) and snapshot files; `stalls.py` detects a stalled disk
amnesia.py               detects servers that lost acknowledged entries; `peer_history.py` stores the evidence

H1 to H24 in comments are the hazards of pysyncobj that docs/internals/raft.md lists.
"""

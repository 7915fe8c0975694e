"""The servers' replicated log: pysyncobj's Raft algorithm with Rostra's journal, transport and safety checks.

log.py                   `RaftLog`, the interface that the server uses: propose, read index, lease and roles
proposals.py             batches writes into entries; `applying.py` applies committed ones in order
read_index.py            confirms leadership for consistent reads
pysyncobj_adapter.py     the only user of pysyncobj's private names, apart from `_onMessageReceived` in `log.py`
message_filter.py        checks the messages to and from pysyncobj, with `elections.py` and `replication.py`
leadership_transfer.py   hands leadership to another server
configuration.py         a list of members; `active_configuration.py` says which one applies
configuration_change.py  how the leader changes that list
transport.py             connections to the other servers; `messages.py` has their format
journal.py               the log on disk
snapshots.py             snapshot files; `snapshotting.py` takes, sends and installs them
disk.py                  file access; `storage.py` opens and closes the files, `stalls.py` detects a stalled disk
amnesia.py               detects servers that lost acknowledged entries; `peer_history.py` stores the evidence
"""

from rostra.server.raft.configuration import Member
from rostra.server.raft.disk import DirectoryInUse
from rostra.server.raft.journal import DamagedJournal, NewerFormat, WrongJournal, has_journal
from rostra.server.raft.log import RaftLog
from rostra.server.raft.pysyncobj_adapter import Timing
from rostra.server.raft.snapshotting import Limits, StateMachine

__all__ = [
    "DamagedJournal",
    "DirectoryInUse",
    "Limits",
    "Member",
    "NewerFormat",
    "RaftLog",
    "StateMachine",
    "Timing",
    "WrongJournal",
    "has_journal",
]

"""The Raft log and snapshots on disk.

- `journal.py`: the journal, which stores the Raft log, term and vote. `journal_format.py` defines its files, and
  `journal_replay.py` reads them.
- `snapshots.py`: snapshot files.
- `disk.py`: file access on worker threads.
- `storage.py`: opens and closes the journal.
"""

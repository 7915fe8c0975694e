"""The Raft log and snapshots on disk.

journal.py    the durable log, with `journal_format.py`, `journal_replay.py` and `journal_writer.py`
snapshots.py  snapshot files
disk.py       file access on worker threads; `storage.py` opens and closes the files
"""

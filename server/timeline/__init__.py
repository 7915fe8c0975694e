"""The timeline: the health history on this server's disk, merged with the versions in the state.

archive.py           the file, with its limits of age and size
recorder.py          writes this server's entries to the file, and copies those of the other servers
version_changes.py   derives entries from the versions
previews.py          describes and validates an undo, a rollback or a purge
search.py            finds the entries that a caller asks for and may read
"""

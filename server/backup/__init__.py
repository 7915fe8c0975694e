"""Saved snapshots: their format, their verification, and rebuilding a lost cluster from one."""

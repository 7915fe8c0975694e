"""How a migration, or the restore of one object, marks its HTTP writes as copies of stored data."""

#: With this header, a write is not refused for a protection that never worked.
COPIED = "X-Rostra-Copied"

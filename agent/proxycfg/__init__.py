"""Build each proxy's snapshot from watches of the catalog, intentions, entries and certificates."""

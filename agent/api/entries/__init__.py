"""The routes of configuration entries and discovery chains, and the checks of a write that need the cluster's state."""

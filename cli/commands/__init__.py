"""The commands of the CLI. A module named after a top-level command has its `COMMANDS`; the others support those."""

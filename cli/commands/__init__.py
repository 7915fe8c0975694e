"""The commands of the CLI.

A module that is named after a top-level command declares that command's subcommands in `COMMANDS`. The remaining
modules hold helpers and further subcommands.
"""

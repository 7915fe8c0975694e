"""The commands of the CLI, with one subpackage for each heading of `rostra -h`.

A module that is named after a top-level command declares that command's subcommands in `COMMANDS`. The remaining
modules hold helpers and further subcommands. If such a module is slow to import, `COMMANDS` lists its subcommands with
`deferred`, so that the others start without it.
"""

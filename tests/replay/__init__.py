"""Record what each kept release does, and check that this version still does it. See docs/contributing/releasing.md.

A *scenario* is a directory of command lines and HTTP requests, its *steps*. Playing a step gives *facts*, such as its
status and its JSON fields. A release's *recording* has the facts of all steps that the release knows. A *difference*
is a recorded fact that another version lacks or has changed.

- `steps.py`: the syntax of scenarios.
- `player.py`: plays a scenario with real agents.
- `facts.py`: reduces a response or a command's output to facts.
- `interface.py`: lists a version's commands, flags, routes and parameters.
- `recordings.py`: makes, stores and loads recordings.
- `differences.py`: finds differences, and matches them with the entries of `tests/releases/differences.toml`.
"""

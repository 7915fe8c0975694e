"""A program that writes the commands and routes of the importable Rostra to a JSON file, each with its options."""

import json
import sys
from pathlib import Path

from rostra.cli.main import NOUNS, commands_of
from tests.replay.facts import PRESENT, Facts

try:
    from rostra.agent.api.routes import all_routes
except ModuleNotFoundError:  # 0.7.0
    from rostra.agent.routes import all_routes


def interface() -> dict[str, Facts]:
    found = {}
    for noun in NOUNS:
        for name, command in commands_of(noun).items():
            found[f"rostra {noun} {name}".strip()] = {
                f"flag -{flag.name}": "switch" if flag.kind in ("switch", "choice") else "value"
                for flag in command.all_flags
                if not flag.refusal or flag.default
            }
    for route in all_routes():
        found[f"{route.method} {route.path}"] = {f"parameter {name}": PRESENT for name in sorted(route.query or ())}
    return found


if __name__ == "__main__":
    Path(sys.argv[1]).write_text(json.dumps(interface()))

"""The build of Rostra that this process runs.

A release is a bundle with its own Python and OpenSSL, which its `runtime.json` describes. A security fix of those gives
a new revision of the same version. The file is read on import, before an upgrade can replace it.
"""

import os
import sys
from typing import NamedTuple


class Bundle(NamedTuple):
    """The contents of a bundle. `build` is its revision and the digest of its files, as in "2-e9818fd915e9"."""

    build: str
    python: str
    openssl: str

    def describe(self) -> str:
        return f"Build {self.build}, with Python {self.python} and OpenSSL {self.openssl}"

    def as_json(self) -> dict[str, str]:
        return {"Build": self.build, "Python": self.python, "OpenSSL": self.openssl}


def read_bundle(root: str) -> Bundle | None:
    """Return the bundle that is installed in a directory, or None."""
    try:
        with open(os.path.join(root, "runtime.json"), "rb") as file:
            import json  # here, because `rostra version` must start quickly

            found = json.load(file)
        return Bundle(f"{found['revision']}-{found['id']}", found["python"], found["openssl"])
    except OSError, ValueError, KeyError, TypeError:
        return None


#: None if Rostra was installed with pip.
BUNDLE = read_bundle(os.path.dirname(os.path.dirname(sys.executable)))
BUILD = BUNDLE.build if BUNDLE else ""

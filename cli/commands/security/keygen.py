"""`rostra keygen`: a new cluster secret, for -encrypt."""

import binascii
import os

from rostra.cli.command import Call, Command
from rostra.cli.output import say


def _keygen(_call: Call) -> None:
    say(binascii.b2a_base64(os.urandom(32), newline=False).decode())


COMMANDS = {
    "": Command(
        "keygen",
        "Generate a cluster secret of 32 random bytes, for the encrypt setting",
        _keygen,
        example="rostra keygen",
    )
}
